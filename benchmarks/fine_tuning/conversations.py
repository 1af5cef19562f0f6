"""Fine-tune SmolLM2-135M-Instruct on conversations, with `fedgpt2 train` and with TRL's SFTTrainer.

FILE has records of instruction, input and output. The recorded run used data/alpaca_en_demo.json of LLaMA-Factory
(https://github.com/hiyouga/LLaMA-Factory), a sample of the Alpaca data (Taori et al. 2023; Peng et al. 2023).

Both train for two epochs on the file's first short records: `train` with its defaults, TRL with the better of two
learning rates. The same code then measures each model in transformers, on the answers of the records that follow.
The claim holds if our loss is at most 0.03 above TRL's, and the export ends each of 20 answers by itself.
"""

import argparse
import json
import sys
import tempfile
from collections.abc import Callable
from contextlib import redirect_stdout
from functools import partial
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, PreTrainedTokenizerBase

import fedgpt2
from benchmarks.recipes import timed
from fedgpt2.api.runs import open_run
from fedgpt2.tools.bench.report import commit, hardware

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
LONGEST_RECORD = 300  # characters; with these sizes, one training takes about five CPU-minutes
TRAINING_RECORDS = 112
VALIDATION_RECORDS = 64
EPOCHS = 2
RATES = (5e-5, 1e-4)
TOLERANCE = 0.03
ANSWERS = 20
LONGEST_ANSWER = 256  # tokens

Conversation = list[dict[str, str]]


def write_data(file: Path, folder: Path) -> None:
    """Write the first short records of `file` as train.jsonl and validation.jsonl, in the file's order."""
    lines = []
    for record in json.loads(file.read_text(encoding="utf-8")):
        question = f"{record['instruction']}\n{record['input']}".strip()
        if len(question + record["output"]) <= LONGEST_RECORD:
            messages = [{"role": "user", "content": question}, {"role": "assistant", "content": record["output"]}]
            lines.append(json.dumps({"messages": messages}) + "\n")
    needed = TRAINING_RECORDS + VALIDATION_RECORDS
    if len(lines) < needed:
        raise SystemExit(f"{file} has {len(lines)} records of at most {LONGEST_RECORD} characters; {needed} are needed")
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "train.jsonl").write_text("".join(lines[:TRAINING_RECORDS]))
    (folder / "validation.jsonl").write_text("".join(lines[TRAINING_RECORDS:needed]))


def read_split(folder: Path, split: str) -> list[Conversation]:
    """Return the conversations that `write_data` wrote for `split`."""
    return [json.loads(line)["messages"] for line in (folder / "data" / f"{split}.jsonl").read_text().splitlines()]


def marked_tokenizer() -> PreTrainedTokenizerBase:
    """Return the model's tokeniser, whose template now marks each answer and its end token, as TRL requires."""
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    turn = "{{ message['content'] + '<|im_end|>' }}"
    marked = "{% if message['role'] == 'assistant' %}{% generation %}" + turn + "{% endgeneration %}"
    either = "}}" + marked + "{% else %}" + turn + "{% endif %}{{"
    tokenizer.chat_template = tokenizer.chat_template.replace("+ message['content'] + '<|im_end|>' +", either)
    return tokenizer


@torch.no_grad()
def answer_loss(model_name: str | Path, folder: Path) -> float:
    """Return the mean loss over the tokens of all validation answers and their end tokens, in nats."""
    model = AutoModelForCausalLM.from_pretrained(model_name, dtype=torch.float32)
    tokenizer = marked_tokenizer()
    total = 0.0
    targets = 0
    for messages in read_split(folder, "validation"):
        encoded = tokenizer.apply_chat_template(messages, return_assistant_tokens_mask=True, return_tensors="pt")
        is_answer = encoded["assistant_masks"].bool()
        labels = encoded["input_ids"].masked_fill(~is_answer, -100)
        count = int(is_answer.sum())
        total += count * model(encoded["input_ids"], labels=labels).loss.item()
        targets += count
    return total / targets


def stopped_answers(export: Path, folder: Path) -> int:
    """Count the validation questions after which `generate`, with only the export's settings, ends the turn."""
    model = AutoModelForCausalLM.from_pretrained(export)
    tokenizer = AutoTokenizer.from_pretrained(export)
    stopped = 0
    for messages in read_split(folder, "validation")[:ANSWERS]:
        prompt = tokenizer.apply_chat_template(messages[:1], add_generation_prompt=True, return_tensors="pt")
        tokens = model.generate(**prompt, max_new_tokens=LONGEST_ANSWER)
        answer = tokenizer.decode(tokens[0, prompt["input_ids"].shape[1] :])
        stopped += answer.endswith("<|im_end|>") and "<|im_start|>" not in answer
    return stopped


def train_trl(rate: float, folder: Path) -> dict[str, Any]:
    """Train with TRL's defaults (AdamW, batches of 8, linear decay), but in fp32, which is faster on a CPU."""
    from datasets import Dataset
    from trl import SFTConfig, SFTTrainer, __version__

    with tempfile.TemporaryDirectory() as output, redirect_stdout(sys.stderr):
        settings = SFTConfig(
            output,
            assistant_only_loss=True,
            num_train_epochs=EPOCHS,
            learning_rate=rate,
            use_cpu=True,
            bf16=False,
            gradient_checkpointing=False,
            save_strategy="no",
        )
        model = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
        dataset = Dataset.from_dict({"messages": read_split(folder, "train")})
        trainer = SFTTrainer(model, settings, train_dataset=dataset, processing_class=marked_tokenizer())
        steps = trainer.train().global_step
        trainer.save_model(output)
        return {"version": __version__, "rate": rate, "steps": steps, "loss": answer_loss(output, folder)}


def train_ours(folder: Path) -> dict[str, Any]:
    """Train with the command that a user would type, and measure its export."""
    timed(["-m", "fedgpt2", "train", "--model.init", MODEL, "--data.source", "data", "--epochs", EPOCHS], folder)
    run = open_run(folder / "runs" / "default")
    export = run.path / "export"
    steps = max(run.val_loss())
    last = fedgpt2.export(run, folder / "last", round=steps, overwrite=True)
    return {
        "steps": steps,
        "exported_step": json.loads((export / "run.json").read_text())["rounds"],  # `train` keeps its best weights
        "own_losses": run.val_loss(),
        "loss": answer_loss(export, folder),
        "last_loss": answer_loss(last.path, folder),
        "stopped": stopped_answers(export, folder),
        "answers": ANSWERS,
    }


def kept(path: Path, measure: Callable[[], object]) -> object:
    """Return the result in `path`, which `measure` gives if it is not there yet."""
    if not path.exists():
        path.write_text(json.dumps(measure()))
    return json.loads(path.read_text())


def main() -> int:
    """Train and measure, and print the result as JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("file", type=Path, metavar="FILE")
    parser.add_argument("--keep", type=Path, help="a folder for the run and the baselines, which a later start reuses")
    given = parser.parse_args()
    document: dict[str, Any] = {"commit": commit(), "hardware": hardware(), "model": MODEL, "epochs": EPOCHS}
    document["conversations"] = {"training": TRAINING_RECORDS, "validation": VALIDATION_RECORDS}
    with tempfile.TemporaryDirectory() as temporary:
        folder = (given.keep or Path(temporary)).resolve()
        write_data(given.file, folder / "data")
        document["untrained"] = kept(folder / "untrained.json", partial(answer_loss, MODEL, folder))
        document["trl"] = [kept(folder / f"trl-{rate}.json", partial(train_trl, rate, folder)) for rate in RATES]
        ours = train_ours(folder)
    best = min(each["loss"] for each in document["trl"])
    holds = ours["loss"] <= best + TOLERANCE and ours["stopped"] == ANSWERS
    print(json.dumps(document | {"ours": ours, "holds": holds}))
    return 0 if holds else 1


if __name__ == "__main__":
    sys.exit(main())
