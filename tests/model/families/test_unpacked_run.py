"""`train` on conversations, with a model that would mix them if they shared a sequence."""

import json

import pytest
import torch
from torch.nn.functional import cross_entropy
from transformers import AutoTokenizer

import fedgpt2
from fedgpt2.api.language_model import open_any
from fedgpt2.model.families.spec import ARCHITECTURE
from tests.api.test_validation import trained
from tests.model.families.any_type import assert_same_logits, save_random, small_config
from tests.model.families.models import in_transformers

TEMPLATE = (
    "{% for m in messages %}{{ m.role[0] }}:{{ m.content }}{{ eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}a:{% endif %}"
)


def exchange(number):
    return [{"role": "user", "content": f"{number}?"}, {"role": "assistant", "content": "yes"}]


def library_loss(folder, conversations):
    """The mean loss of the answers, each with its end, if transformers reads one conversation at a time."""
    model = in_transformers(folder)
    tokenizer = AutoTokenizer.from_pretrained(folder)
    answer = len("yes") + 1
    losses = []
    for messages in conversations:
        tokens = tokenizer.apply_chat_template(messages, return_tensors="pt")["input_ids"]
        with torch.no_grad():
            losses.append(cross_entropy(model(tokens[:, :-1]).logits[0, -answer:], tokens[0, -answer:]))
    return float(torch.stack(losses).mean())


@pytest.mark.slow
@pytest.mark.usefixtures("short_samples")
def test_a_run_on_conversations_has_the_losses_of_the_library_and_learns(tmp_path):
    base = save_random(tmp_path / "base", small_config("lfm2"))
    (base / "chat_template.jinja").write_text(TEMPLATE)
    data = tmp_path / "data"
    data.mkdir()
    held_out = [*map(exchange, range(95, 105))]
    for name, conversations in (("train", map(exchange, range(90))), ("val", held_out)):
        (data / f"{name}.jsonl").write_text("".join(json.dumps({"messages": each}) + "\n" for each in conversations))

    flags = {"optimizer__lr": 0.003, "optimizer__batch": 128, "optimizer__warmup": 0, "gradient__precision": "fp32"}
    run, _ = trained(tmp_path, model__init=base, data__source=data, data__seq_len=64, rounds=4, **flags)

    export = run.path / "export"
    network = open_any(export).network
    assert not ARCHITECTURE.traits(network.shape).packs
    assert_same_logits(network, in_transformers(export))
    before = library_loss(base, held_out)
    after = library_loss(export, held_out)
    assert after < before - 0.5
    assert next(run.records()).initial_val_loss == pytest.approx(before, abs=0.02)  # some CPUs evaluate in bf16
    assert fedgpt2.evaluate(export, str(data / "val.jsonl")).loss == pytest.approx(after, abs=1e-3)
