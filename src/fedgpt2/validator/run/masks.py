"""Decide whether a run on conversations has masks. That happens once, when the run is created.

It does without them for a miner or follower that the operator has named, and that can take part only then. The
conversations are then running text, as in data scheme 3. The manifest keeps the decision.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from dataclasses import replace
from typing import NamedTuple

from fedgpt2.config import Data, ValidatorConfig, path_of
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.sources import check_source
from fedgpt2.errors import CorpusError, UsageError
from fedgpt2.event_loop import off_loop
from fedgpt2.reporting.ledger.run_info import RunInfo, read_info
from fedgpt2.settings import Auto
from fedgpt2.system.storage.files import disk_errors
from fedgpt2.validator.run.settings import has_checkpoint

__all__ = ["NamedPeer", "begun_run", "decide_masks", "requires_masks", "with_loss_on_all"]

_ADVICE = "update it (a plugin needs @fedgpt2.batch.takes_batch) or leave it out"


class NamedPeer(NamedTuple):
    """A miner or follower that has said what it supports."""

    name: str  # such as "miner 127.0.0.1:8091"
    takes_part: Callable[[Manifest], bool]  # in a run with this manifest
    knows_split: bool = True  # whether it gets the data of a manifest with `Manifest.split`, too


def requires_masks(data: Data) -> bool:
    """Whether the user has typed `--data.loss assistant`. The settings must not be resolved."""
    return data.loss == "assistant" and not isinstance(data.loss, Auto)


def with_loss_on_all(config: ValidatorConfig) -> ValidatorConfig:
    """Return the settings that a run without masks stores, and states to its followers."""
    return replace(config, data=replace(config.data, loss="all"))


async def decide_masks(
    config: ValidatorConfig,
    manifest: Manifest,
    *,
    required: bool,
    ask: Callable[[], Awaitable[Sequence[NamedPeer]]],
    open_unmasked: Callable[[], Corpus],
    say: Callable[[str], None],
) -> bool:
    """Return False if the run must do without masks; `manifest`: that of its data with them, if the data has any.

    `ask` is called only for a new run on conversations. Raises UsageError if masks are `required` and impossible,
    and CorpusError if no peer takes them and the data cannot be read otherwise.
    """
    if begun := await off_loop(begun_run, config):
        return await off_loop(_as_begun, config, manifest, begun, required=required)
    peers = await ask() if manifest.packed else []
    unable = [peer for peer in peers if not peer.takes_part(manifest)]
    if not unable:
        return True
    try:
        unmasked = await off_loop(_manifest_of, open_unmasked)
    except CorpusError as error:
        if len(unable) == len(peers):
            raise CorpusError(
                f"{unable[0].name} cannot take part with masks: {_ADVICE}; without them, {error}"
            ) from error
        say(f"this run keeps its masks, because its data cannot be read without them: {error}")
        return True
    names = ", ".join(peer.name for peer in unable if peer.takes_part(unmasked))
    if not names:  # they are left out either way, and each is told why
        return True
    if required:
        raise UsageError(f"--data.loss assistant needs masks, which {names} cannot take: {_ADVICE}, or drop the flag")
    say(
        f"{names} cannot take masks, so this run does without: it learns all tokens, cuts conversations and may omit "
        f"tool calls; for masks, {_ADVICE}, and begin a new run"
    )
    return False


def begun_run(config: ValidatorConfig) -> RunInfo | None:
    """Return the config.json of a run that has a round. One that was killed may have rounds and no checkpoint."""
    path = path_of("--run.dir", config.run.dir)
    rounds = path / "rounds.jsonl"
    with disk_errors(path):
        return read_info(path) if has_checkpoint(path) or (rounds.exists() and rounds.stat().st_size) else None


def _as_begun(config: ValidatorConfig, manifest: Manifest, begun: RunInfo, *, required: bool) -> bool:
    data = begun.settings.get("data")
    if isinstance(data, dict) and data.get("loss") == "assistant":
        return True
    if manifest.packed and manifest.text_digest() == begun.identity.text:
        return True
    if required and (manifest.packed or check_source(config.data) is None):  # the flag means nothing for plain text
        raise UsageError("--data.loss assistant: the run began without masks; drop it, or choose another --run.dir")
    return False


def _manifest_of(open_corpus: Callable[[], Corpus]) -> Manifest:
    with closing(open_corpus()) as corpus:
        return corpus.manifest
