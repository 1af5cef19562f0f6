"""Which miners a data set admits."""

import dataclasses
import json
from contextlib import closing

import pytest
from msgspec.structs import replace

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.flags import replace_values
from fedgpt2.data.reading_rules import SPLIT_BY_QUESTION
from fedgpt2.run.settings import resolve_for_run
from fedgpt2.validator.miners.compatibility import why_left_out
from fedgpt2.validator.sites.manifest import first_data
from fedgpt2.validator.startup import open_text
from tests.support.sum_conversations import write_conversations

from .test_compatibility import INFO

MINERS = {
    "new": replace(INFO, ext={"schemes": [1, 4], "rule_fields": True, "masks": True}),
    "plugin": replace(INFO, ext={"schemes": [1, 4], "rule_fields": True}),
    "fourth": replace(INFO, ext={"schemes": [1, 2, 3]}),
    "first": INFO,
}


@pytest.fixture
def config(tmp_path):
    source = write_conversations(tmp_path / "chat.jsonl")
    values = {"data.source": str(source), "run.dir": str(tmp_path / "run"), "model.preset": "tiny", "device": "cpu"}
    return replace_values(ValidatorConfig(), values)


def manifest_of(config):
    with closing(open_text(resolve_for_run(config))) as corpus:
        return corpus.manifest


def test_a_miner_without_long_sequences_is_left_out_only_of_a_run_that_has_them(config):
    config = replace_values(config, {"model.preset": "1x1x8x512"})

    def why(info, **values):
        changed = replace_values(config, values)
        return why_left_out(resolve_for_run(changed), info, manifest_of(changed))

    without = MINERS["new"]
    assert why(without) is None
    with open(config.data.source, "a") as file:
        print(
            json.dumps({"messages": [{"role": role, "content": "so " * 200} for role in ("user", "assistant")]}),
            file=file,
        )
    assert why(replace(without, ext=without.ext | {"long_sequences": True})) is None
    advised = int(why(without).rpartition("--data.seq_len ")[2])
    assert why(without, **{"data.seq_len": advised}) is None


def test_a_miner_is_told_what_the_data_set_needs(config, tmp_path):
    def why(name, **values):
        changed = replace_values(config, values)
        return why_left_out(resolve_for_run(changed), MINERS[name], manifest_of(changed))

    assert "masks" in why("fourth")
    assert "takes_batch" in why("plugin")

    crowded = {"data.source": "sample", "data.max_slots": 100_000}
    assert why("plugin", **crowded) is None
    advised = int(why("first", **crowded).rpartition("--data.max_slots ")[2])
    assert why("first", **crowded | {"data.max_slots": advised}) is None

    book = tmp_path / "book.txt"
    book.write_text("".join(f"This is line {number} of a book.\n" for number in range(6000)))
    assert "text:PATH" in why("fourth", **{"data.source": str(book), "data.seq_len": 32})
    assert why("first", **{"data.source": "sample"}) is None

    note = tmp_path / "note.txt"
    note.write_text("".join(f"This is line {number} of a note.\n" for number in range(60)))
    assert "more data" in why("fourth", **{"data.source": str(note)})
    assert why("plugin", **{"data.source": str(note)}) is None


def test_a_miner_that_lacks_the_fields_for_rules_is_left_out_only_of_a_new_run(config):
    manifest = manifest_of(config)
    earlier = replace(INFO, ext={"schemes": [1, 2, 3, 4], "masks": True})
    assert "update" in why_left_out(resolve_for_run(config), earlier, manifest)
    assert why_left_out(resolve_for_run(config), earlier, dataclasses.replace(manifest, version=1)) is None


def test_a_site_that_would_hold_out_other_text_is_left_out_of_a_new_run(config):
    config = resolve_for_run(replace_values(config, {"data.sites": 2, "privacy.epsilon": "off"}))
    manifest = first_data(config).manifest
    earlier = replace(INFO, ext={"site": True, "schemes": [5, 6], "rule_fields": True})
    assert "update" in why_left_out(config, earlier, manifest)
    assert why_left_out(config, replace(earlier, ext=earlier.ext | {"split_by_draw": True}), manifest) is None
    assert why_left_out(config, earlier, dataclasses.replace(manifest, split=SPLIT_BY_QUESTION)) is None
