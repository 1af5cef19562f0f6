"""Which miners a data set admits, and when a run on conversations does without masks for them."""

from contextlib import closing
from functools import partial

import pytest
from msgspec.structs import replace

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.flags import replace_values
from fedgpt2.errors import CorpusError, UsageError
from fedgpt2.validator.miners.agreement import why_left_out
from fedgpt2.validator.program import open_text
from fedgpt2.validator.run.directory import open_run_directory
from fedgpt2.validator.run.masks import NamedPeer, decide_masks, requires_masks, with_loss_on_all
from fedgpt2.validator.run.settings import resolve_for_run
from fedgpt2.validator.run.validation import needs_former_split
from tests.support.sum_conversations import write_conversations

from .test_compatibility import INFO

MINERS = {
    "new": replace(INFO, ext={"schemes": [1, 2, 3, 4], "masks": True}),
    "plugin": replace(INFO, ext={"schemes": [1, 2, 3, 4]}),
    "fourth": replace(INFO, ext={"schemes": [1, 2, 3]}),
    "first": INFO,
}


@pytest.fixture
def config(tmp_path):
    source = write_conversations(tmp_path / "chat.jsonl")
    values = {"data.source": str(source), "run.dir": str(tmp_path / "run"), "model.preset": "tiny", "device": "cpu"}
    return replace_values(ValidatorConfig(), values)


def manifest_of(config, **how):
    with closing(open_text(resolve_for_run(config), **how)) as corpus:
        return corpus.manifest


async def decided(typed, *names):
    """Return whether the run has masks with these miners, and what it says."""
    config = resolve_for_run(typed)
    lines = []

    def takes_part(name, manifest):
        return why_left_out(config, MINERS[name], manifest) is None

    async def ask():
        return [NamedPeer(f"miner {name}", partial(takes_part, name)) for name in names]

    unmasked = partial(open_text, config, masks=False)
    masks = await decide_masks(
        config,
        manifest_of(typed),
        required=requires_masks(typed.data),
        ask=ask,
        open_unmasked=unmasked,
        say=lines.append,
    )
    return masks, lines


@pytest.mark.slow
@pytest.mark.parametrize("name", ["plugin", "fourth"])
async def test_a_run_does_without_masks_for_a_named_miner_unless_the_loss_is_typed(config, name):
    masks, (line,) = await decided(config, "new", name)
    assert not masks
    assert f"miner {name}" in line
    assert "miner new" not in line
    with pytest.raises(UsageError, match=f"miner {name}"):
        await decided(replace_values(config, {"data.loss": "assistant"}), name)


async def test_masks_stay_if_nobody_gains_from_losing_them(config):
    assert await decided(config, "new", "first") == (True, [])


@pytest.mark.slow
async def test_few_conversations_need_a_miner_that_takes_masks(config, tmp_path):
    write_conversations(tmp_path / "chat.jsonl", 50)
    masks, _ = await decided(config, "new", "plugin")
    assert masks
    with pytest.raises(CorpusError, match="takes_batch"):
        await decided(config, "plugin")


async def test_a_typed_loss_is_no_obstacle_on_plain_text(config):
    plain = replace_values(config, {"data.source": "sample", "data.loss": "assistant"})
    assert await decided(plain, "fourth") == (True, [])


@pytest.mark.slow
@pytest.mark.parametrize(("masks", "later"), [(True, "fourth"), (False, "new")])
async def test_a_run_that_was_killed_before_its_first_checkpoint_keeps_its_decision(config, masks, later):
    stored = resolve_for_run(config if masks else with_loss_on_all(config))
    with open_run_directory(stored, manifest_of(config, masks=masks)) as directory:
        (directory.path / "rounds.jsonl").write_text('{"round": 1}\n')
    assert await decided(config, later) == (masks, [])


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

    note = tmp_path / "note.txt"
    note.write_text("".join(f"This is line {number} of a note.\n" for number in range(60)))
    assert "more data" in why("fourth", **{"data.source": str(note)})
    assert why("plugin", **{"data.source": str(note)}) is None


@pytest.mark.slow
def test_a_run_reads_its_data_as_version_0_3_only_for_a_named_peer_that_needs_it(config, tmp_path):
    released = [NamedPeer("follower F", lambda _manifest: True, knows_split=False)]
    said = []
    assert not needs_former_split(config, manifest_of(config), released, said.append)
    (tmp_path / "chat.txt").write_text("a book " * 5000)
    mixed = replace_values(config, {"data.source": str(tmp_path / "chat.*")})
    assert not needs_former_split(mixed, manifest_of(mixed), [released[0]._replace(knows_split=True)], said.append)
    assert needs_former_split(mixed, manifest_of(mixed), released, said.append)
    assert ["follower F" in line for line in said] == [True]
    assert not manifest_of(mixed, revised=False).split
