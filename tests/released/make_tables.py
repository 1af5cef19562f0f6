"""Write COMMIT-tables.tar.xz: `python -m tests.released.make_tables CHECKOUT COMMIT`, for 25f04f5 and 56715e7.

The packages that this release needs must be installed, or on PYTHONPATH.
"""

import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from datetime import datetime
from pathlib import Path

import openpyxl
import pyarrow
import pyarrow.parquet

from tests.model.lora.bases import save_base
from tests.released.archives import HERE, TABLE_RUNS

ROWS = 60
TEMPLATE = (
    "{% for m in messages %}{% if m.role == 'user' %}[INST]{{ m.content }}[/INST]"
    "{% elif m.role == 'tool' %}[RESULT]{{ m.content }}[/RESULT]{% else %}"
    "{% if m.reasoning_content %}[THINK]{{ m.reasoning_content }}[/THINK]{% endif %}{{ m.content }}"
    "{% for c in m.tool_calls or [] %}[CALL]{{ c.function.name }}{{ c.function.arguments | tojson }}{% endfor %}"
    "{{ eos_token }}{% endif %}{% endfor %}"
)
_USUAL = (
    *("--optimizer.lr", "0.01", "--optimizer.batch", "256", "--gradient.precision", "fp32", "--run.eval_every", "2"),
    *("--checkpoint.keep", "1", "--validator.port", "0", "--dashboard.port", "0", "--run.threads", "1"),
)


def question(number):
    return f"What about ticket {number * 7919 % 1000}?"


def write_lines(path, records):
    Path(path).write_text("".join(json.dumps(record) + "\n" for record in records))


def write_book():
    """Every other question and all answers have a format. It also has hidden rows and a sheet `test`."""
    book = openpyxl.Workbook()
    for sheet, numbers in ((book.active, range(ROWS)), (book.create_sheet("test"), range(ROWS, ROWS + 20))):
        sheet.append(["question", "answer"])
        for row, number in enumerate(numbers, 2):
            sheet.append([question(number) if number % 2 else 1000 + number, number % 4 / 20])
            sheet.cell(row, 1).number_format = "00000"
            sheet.cell(row, 2).number_format = "0%"
            sheet.row_dimensions[row].hidden = number % 10 == 3
    book.save("book.xlsx")


def write_refused_book():
    """Today's reader refuses its errors. The release took its title for the header, and learnt plain text."""
    book = openpyxl.Workbook()
    for row in (["Tickets", "January 2027"], [], ["question", "answer"]):
        book.active.append(row)
    for number in range(ROWS):
        book.active.append([question(number), "#N/A" if number % 20 == 7 else number % 3])
    book.save("errors.xlsx")


def write_inputs():
    numbers = range(ROWS)
    questions = [question(number) for number in numbers]
    write_book()
    write_refused_book()
    write_lines("floats.jsonl", ({"question": question(n), "answer": float(n % 3)} for n in numbers))
    Path("plain.csv").write_text("question,answer\n" + "".join(f"{question(n)},desk {n % 3}\n" for n in numbers))

    days = [datetime(2024, 1, 1 + number % 3) for number in numbers]
    shares = pyarrow.array([number / 10 for number in numbers], pyarrow.float32())
    pyarrow.parquet.write_table(
        pyarrow.table({"question": questions, "context": shares, "answer": days}), "dates.parquet"
    )
    features = {"answer": {"names": ["billing", "returns"], "_type": "ClassLabel"}}
    table = pyarrow.table({"question": questions, "answer": [number % 2 for number in numbers]})
    metadata = {"huggingface": json.dumps({"info": {"features": features}})}
    pyarrow.parquet.write_table(table.replace_schema_metadata(metadata), "classes.parquet")

    with Path("log.csv").open("w") as log:
        print("conversation_id,role,content", file=log)
        for first in range(0, ROWS, 2):
            log.writelines(f"c{n},user,{question(n)}\n" for n in (first, first + 1))
            log.writelines(f"c{n},assistant,Ticket {n} is done.\n" for n in (first, first + 1))

    call = {"role": "assistant", "tool_calls": [{"function": {"name": "look", "arguments": {}}}]}
    rest = [
        call,
        {"role": "tool", "content": "3"},
        {"role": "assistant", "content": "Yes.", "reasoning_content": "So."},
    ]
    write_lines("thought.jsonl", ({"messages": [{"role": "user", "content": each}, *rest]} for each in questions))
    save_base(Path("thought-base"), hidden_size=8, head_dim=4, intermediate_size=16, max_position_embeddings=256)
    Path("thought-base/chat_template.jinja").write_text(TEMPLATE)


def train(*flags):
    subprocess.run([sys.executable, "-P", "-m", "fedgpt2", "train", *_USUAL, *flags], check=True)


def main(checkout, commit):
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        write_inputs()
        os.environ.update(HOME=f"{folder}/home", PYTHONPATH=f"{checkout}/src:{os.environ.get('PYTHONPATH', '')}")
        with tarfile.open(HERE / f"{commit}-tables.tar.xz", "w:xz", preset=9) as archive:
            for name, file in TABLE_RUNS[commit].items():
                model = ("--model.init", "thought-base") if name == "thought" else ("--model.preset", "1x1x8x128x300")
                train(*model, "--data.source", file, "--run.dir", name, "--rounds", "2")
                shutil.rmtree(f"{name}/logs")
                archive.add(name)
                archive.add(file)
                train("--run.dir", name, "--rounds", "4")
                archive.add(f"{name}/rounds.jsonl", f"{name}.resumed.jsonl")


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve(), sys.argv[2])
