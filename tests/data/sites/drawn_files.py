"""Draw pairs of data sets, in every format and layout, that differ by one record or by the records of one person."""

import csv
import io
import json
import random

import openpyxl
import pyarrow as pa
import pyarrow.parquet as pq

from fedgpt2.config import DataSource
from tests.data.writers import COMPRESSIONS, ODD, WORDS, lines, save

# Cells that look like a header, a title, a separator, a mark or messages
_TRICKY = (
    *("", "ok", "1", "true", "text", "question", "answer", "May 2027", "test", "a, answer", "[1,2]", '5" nail'),
    *("one<|endoftext|>two", "\ufeffmarked", "the end\x1a", '[{"role": "user", "content": "Hi"}]', "Human: Hi"),
)
_BROKEN_LINES = ('"open,x', 'closed",x', "a;b;c", "a\tb", "[", '{"text": "cut', "question,answer", "text", '["a", "b"]')
_STRANGERS = (  # JSON records of other layouts
    *({"text": "A stranger."}, {"question": "Why?", "answer": "So."}, {"content": "Other words."}, {}),
    *({"role": "system", "content": "Be brief."}, {"prompt": "Why?", "reasoning": "Well.", "answer": "So."}),
)
_TOOLS = [{"type": "function", "function": {"name": "look", "parameters": {"type": "object"}}}]


def draw(seed, folder):
    """Write two data sets below `folder`; return the settings of the one with a unit, and of the one without it."""
    rng = random.Random(seed)  # noqa: S311
    form = FORMS[seed % len(FORMS)]
    is_hostile = rng.random() < 0.4
    count = 230 if rng.random() < 0.08 else rng.choice([1, 2, 3, 12, 30])  # 200 rows decide the usual layout

    def text():
        if is_hostile and rng.random() < 2 / count:
            return rng.choice(_TRICKY)
        words = rng.choices([*WORDS * 5, *(ODD if form in _TABLES else ())], k=900 if rng.random() < 0.02 else 8)
        return f"{' '.join(words)} {rng.randrange(10**6)}."

    if form in _TABLES:
        units, settings = _records(rng, text, count, form, is_hostile=is_hostile)
    else:
        units = [(number, [text()]) for number in range(count)]
        settings = {"record": form} if form != "files" else {}
    if is_hostile and form in ("csv", "tsv", "jsonl") and rng.random() < 0.4:
        units.insert(place := rng.choice([0, len(units), rng.randrange(len(units))]), ("broken", [_Raw(rng)]))
    else:
        place = rng.choice([0, len(units) - 1, rng.randrange(len(units))])
    removed, _ = units[place]
    validation = rng.randrange(count) if rng.random() < 0.2 else 0  # units in a file of their own
    style = rng.random()
    compression = rng.choice([*COMPRESSIONS]) if rng.random() < 0.3 else ""
    names = [*dict.fromkeys(name for _, rows in units for row in rows if isinstance(row, dict) for name in row)]

    for side in ("with", "without"):
        parts = {"validation": units[:validation], "train": units[validation:]} if validation else {"data": units}
        (folder / side).mkdir(parents=True)
        for part, own in parts.items():
            kept = [(key, rows) for key, rows in own if side == "with" or key != removed]
            if form == "files":
                for key, (row,) in kept:
                    save(folder / side / part / f"{key}.txt", row, compression=compression)
            else:
                content = _WRITERS[form]([row for _, rows in kept for row in rows], names, style)
                suffix = form if form in _TABLES else "txt"
                save(folder / side / f"{part}.{suffix}", content, compression=compression)
    return tuple(
        DataSource(str(folder / side), cache=str(folder / "cache"), **settings) for side in ("with", "without")
    )


class _Raw(str):
    """A line that is written as it is."""

    def __new__(cls, rng):
        return super().__new__(cls, rng.choice(_BROKEN_LINES))


def _records(rng, text, count, form, *, is_hostile):
    """Return the rows of each record beside the key of its unit, and the flags."""
    make, flags = LAYOUTS[rng.choice([*LAYOUTS])]
    person = rng.choice(["", "", "patient", "meta.user"])
    has_split = rng.random() < 0.2
    units = []
    for number in range(count):
        rows = make(text, number)
        if units and len(rows) == 1 and rng.random() < 0.1:
            rows = [{name: units[-1][1][0].get(name) for name in rows[0]}]  # a repeated record
        if is_hostile and form.startswith("json") and rng.random() < 1 / count:
            rows = [rng.choice(_STRANGERS)]
        key = rng.randrange(1 + count // 3) if person else number
        further = {"patient": {"patient": key}, "meta.user": {"meta": {"user": f"P{key}"}}, "": {}}[person]
        further |= {"split": rng.choice(["train", "train", "test"])} if has_split else {}
        units.append((key, [row | further for row in rows]))
    return units, flags | {"person": person or "none"}


def _chat(text, number, role="role", content="content", roles=("user", "assistant")):
    system = [{role: "system", content: text()}] * (number % 4 == 1)
    return system + [{role: each, content: text()} for each in roles * (1 + number % 2)]


def _with_tools(text, number):
    call = {"type": "function", "function": {"name": "look", "arguments": {"shelf": number}}}
    used = [{"role": "assistant", "content": "", "tool_calls": [call]}, {"role": "tool", "content": text()}]
    question, answer = _chat(text, 0)
    return [{"messages": [question, *used * (number % 2), answer], "tools": _TOOLS if number % 2 else None}]


def _replies(text, number):
    turns = enumerate(_chat(text, number))
    return [{"id": f"{number}-{i}", "parent_id": f"{number}-{i - 1}" if i else None} | turn for i, turn in turns]


# name -> the rows of record n, from a function that draws texts; and the flags that they need
LAYOUTS = {
    "text": (lambda text, _: [{"text": text()}], {}),
    "id and text": (lambda text, n: [{"id": n, "body": text()}], {}),
    "named text": (lambda text, n: [{"note": text(), "age": n}], {"column": "note"}),
    "pairs": (lambda text, _: [{"question": text(), "answer": text()}], {}),
    "classes": (lambda text, n: [{"text": text(), "category": "abc"[n % 3]}], {"column": "text,category"}),
    "alpaca": (lambda text, n: [{"instruction": text(), "input": text() * (n % 2), "output": text()}], {}),
    "reasoning": (lambda text, n: [{"problem": text(), "reasoning": text() * (n % 2), "solution": text()}], {}),
    "preference": (lambda text, _: [{"prompt": text(), "chosen": text(), "rejected": text()}], {}),
    "marks": (lambda text, n: [{"prompt": text(), "completion": text(), "label": n % 3 > 0}], {}),
    "worded": (
        lambda text, n: [{"item": {"ask": text(), "by": n}, "choices": [text(), text()], "key": n % 2}],
        {"question": "{item.ask}\n{choices:letters}", "answer": "{key:letter}"},
    ),
    "messages": (lambda text, n: [{"messages": _chat(text, n)}], {}),
    "sharegpt": (lambda text, n: [{"conversations": _chat(text, n, "from", "value", ("human", "gpt"))}], {}),
    "tools": (_with_tools, {}),
    "rows": (lambda text, n: [{"chat_id": n, "turn": i} | each for i, each in enumerate(_chat(text, n))], {}),
    "replies": (_replies, {}),
    "rows without ids": (_chat, {}),
}


def _cells(row, names):
    values = map(row.get, names)
    return [json.dumps(each) if isinstance(each, list | dict) else "" if each is None else str(each) for each in values]


def _top(names, style):
    """Return the rows above the records: mostly a header, at times with a title and an empty row, or none."""
    return [] if style < 0.05 else [["Our records"], [], names] if style < 0.3 else [names]


def _delimited(delimiter):
    def write(rows, names, style):
        out = io.StringIO()
        writer = csv.writer(out, delimiter=";" if style > 0.8 else delimiter, lineterminator="\n")
        writer.writerows(_top(names, style))
        for row in rows:
            if isinstance(row, _Raw):
                out.write(f"{row}\n")
            else:
                writer.writerow(_cells(row, names))
        return out.getvalue()

    return write


def _json(rows, names, style):
    if style < 0.15:
        return json.dumps({name: {str(i): row.get(name) for i, row in enumerate(rows)} for name in names})
    if style < 0.3:
        return json.dumps({"columns": names, "data": [[*map(row.get, names)] for row in rows]})
    if style < 0.45:
        return lines(rows)
    return json.dumps({"version": 1, "data": rows} if style < 0.6 else rows, indent=1 if style > 0.8 else None)


def _workbook(rows, names, style):
    book = openpyxl.Workbook()
    for cells in [*_top(names, style), *(_cells(row, names) for row in rows)]:
        book.active.append([cell.replace("\x1a", "") or None for cell in cells])
    if style > 0.8:
        book.create_sheet("Read me").append(["These rows are made up."])
    book.save(out := io.BytesIO())
    return out.getvalue()


def _typed(write):
    def written(rows, names, _style):
        write(pa.table({name: [row.get(name) for row in rows] for name in names}), out := io.BytesIO())
        return out.getvalue()

    return written


def _arrow(table, out):
    with pa.ipc.new_stream(out, table.schema) as stream:
        stream.write_table(table, max_chunksize=70)


_TABLES = {
    "jsonl": lambda rows, *_: "".join(f"{row if isinstance(row, _Raw) else json.dumps(row)}\n" for row in rows),
    "json": _json,
    "csv": _delimited(","),
    "tsv": _delimited("\t"),
    "xlsx": _workbook,
    "parquet": _typed(pq.write_table),
    "arrow": _typed(_arrow),
}
_WRITERS = {
    **_TABLES,
    "line": lambda rows, *_: "\n".join(rows),
    "paragraph": lambda rows, *_: "\n\n".join(row.replace(" the ", "\nthe ") for row in rows),
}
FORMS = (*_WRITERS, "files")  # `draw` takes them in turn; "files" is a folder with a text file for each record
