"""The packed pages have the tokens and the loss masks that TRL's SFTTrainer gives its model."""

import json
import shutil
import sys
from importlib.resources import files

import numpy as np
import pytest
from datasets import Dataset
from transformers import AutoConfig, AutoTokenizer, LlamaConfig, LlamaForCausalLM
from trl import SFTConfig, SFTTrainer

from fedgpt2.batch import Batch
from fedgpt2.config import Data, Model
from fedgpt2.data.page_source import Pool
from fedgpt2.data.sources import open_corpus
from fedgpt2.model.pretrained.initial_model import initial_tokenizer
from fedgpt2.run.chat_template import new_template

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
RECORDS = 60
ANSWERS = ("a", "It is 3 °C in Zürich. 🙂", 'She said "no".\n\nThen she left.\n', "assistant", "東京です。", " Yes")
PARAMETERS = {"type": "object", "properties": {"city": {"type": "string"}}}
TOOLS = [{"type": "function", "function": {"name": "weather", "description": "Look outside", "parameters": PARAMETERS}}]


def exchange(i):
    return [{"role": "user", "content": f"Question {i}?"}, {"role": "assistant", "content": ANSWERS[i % len(ANSWERS)]}]


def pairs(i, _spell):
    *prompt, completion = exchange(i + 1) * (i % 2) + exchange(i)
    return {"prompt": prompt, "completion": [completion]}


def turns(i, _spell):
    system = [{"role": "system", "content": "Be brief."}] * (i % 2)
    return {"messages": system + [message for k in range(1 + i % 4) for message in exchange(i + k)]}


def tools(i, spell):
    question, answer = exchange(i)
    call = {"type": "function", "function": {"name": "weather", "arguments": spell({"city": f"Zürich {i}"})}}
    calling = {"role": "assistant", "content": "", "tool_calls": [call]}
    result = {"role": "tool", "content": '{"sky": "grün"}'}
    return {"messages": [question, calling, result, answer, *exchange(i + 1)], "tools": json.dumps(TOOLS)}


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    folder = tmp_path_factory.mktemp("model")
    AutoTokenizer.from_pretrained(MODEL).save_pretrained(folder)
    AutoConfig.from_pretrained(MODEL).save_pretrained(folder)
    return folder


def use_template(folder, name):
    (folder / "chat_template.jinja").write_bytes((files("trl") / "chat_templates" / f"{name}.jinja").read_bytes())


def of_trl(folder, records):
    tokenizer = AutoTokenizer.from_pretrained(folder)
    tiny = LlamaConfig(
        vocab_size=len(tokenizer), hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=1
    )
    settings = SFTConfig(str(folder / "out"), assistant_only_loss=True, use_cpu=True, bf16=False, report_to="none")
    data = Dataset.from_list(records, on_mixed_types="use_json")
    trainer = SFTTrainer(LlamaForCausalLM(tiny), settings, train_dataset=data, processing_class=tokenizer)
    batches = (trainer.data_collator([example]) for example in trainer.train_dataset)
    return sorted((batch["input_ids"][0].tolist(), (batch["labels"][0] != -100).tolist()) for batch in batches)


def of_pages(folder, path):
    model = Model(config=str(folder))
    data = Data(source=str(path), cache=str(folder / "cache"))
    corpus = open_corpus(data, 1024, seed=1, tokenizer=initial_tokenizer(model), template=new_template(model))
    pages = [corpus.tokens(pool, page) for pool in Pool for page in range(corpus.manifest.pools[pool])]
    batch = Batch.from_marked(np.concatenate(pages))
    starts = np.flatnonzero(batch.starts)
    documents = zip(np.split(batch.tokens, starts), np.split(batch.learnt, starts), strict=True)
    return sorted((tokens.tolist(), learnt.tolist()) for tokens, learnt in documents if learnt.any())  # no padding


@pytest.mark.parametrize(
    ("template", "record"),
    [
        ("smollm2", pairs),
        ("smollm2", turns),
        ("qwen2_5", pairs),
        ("qwen2_5", tools),
        ("qwen3", tools),
        ("llama3_1", tools),
        ("gemma3", turns),
        ("mistral", turns),
    ],
)
def test_tokens_and_masks_equal_those_of_trl(saved, tmp_path, template, record):
    folder = shutil.copytree(saved, tmp_path / "model")
    path = tmp_path / "a.jsonl"
    path.write_text("".join(json.dumps(record(i, json.dumps)) + "\n" for i in range(RECORDS)))
    use_template(folder, f"{template}_training")
    expected = of_trl(folder, [record(i, dict) for i in range(RECORDS)])
    assert len(expected) == RECORDS
    assert of_pages(folder, path) == expected

    if template != "qwen3":  # whose marked twin writes another text
        use_template(folder, template)  # as the model is published, without marks
        assert of_pages(folder, path) == expected
    masks = np.concatenate([learnt for _, learnt in expected])
    sys.stdout.write(f"{template}, {record.__name__}: {masks.size:,} tokens are equal, {masks.sum():,} are learnt\n")
