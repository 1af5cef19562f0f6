"""The archives of this folder, and the keys and flags with which their runs were made. README.md describes them."""

import functools
import io
import lzma
import tarfile
from pathlib import Path

from bittensor import sp_core

from tests.support.platforms import TAR_FILTER

HERE = Path(__file__).parent
FOURTH = "38efb05-runs"
FIFTH = "8fc1136-runs"
SIXTH = "4d680da-runs"
SEVENTH = "ed2887e-runs"
EIGHTH = "7f18a07-runs"
ARCHIVES = {
    "first": "0a6a106-first",
    "default": "a612d1d-default",
    "wan": "a612d1d-wan",
    "third": "f459135-default",
    "planned": "f459135-planned",
    "leader": "f459135-followed",
    "follower": "f459135-followed",
    "streaming": FOURTH,
    "trained": FOURTH,
    "llama": FOURTH,
}
"""The archive of each run directory of the releases before 8fc1136."""

NINTH = "25f04f5-runs"
NINTH_ROUNDS = {"sites": 40, "friendly": 16, "masked": 100, "subnet": 83}  # `make_ninth` has their flags

TENTH = "56715e7-runs"
TENTH_ROUNDS = {"protected": 10, "open": 10, "uneven": 10, "helped": 9}  # `make_tenth` has their flags

ELEVENTH = "63be489-runs"
ELEVENTH_ROUNDS = {"alone": 10, "tabled": 10, "mined": 10, "persons": 10, "speculated": 11}  # see `make_eleventh`

ROWS_ARCHIVE = "63be489-rows"  # see `make_rows`

PROJECT = "8fc1136-project"

HONEST = ("R0", "R1", "R2", "R3")

FIRST_FLAGS = (
    *("--model.preset", "1x1x2x16", "--rounds", 12, "--round.min_miners", 4),
    *("--data.source", "text:corpus.txt", "--data.max_slots", 5, "--data.max_pages", 2),
    *("--optimizer.lr", 0.02, "--optimizer.warmup", 4, "--checkpoint.every", 3, "--checkpoint.keep", 1),
    *("--run.eval_every", 4, "--ranking.tokens", 256),
)
"""The flags of the validator of 0a6a106, without those for its machine."""

THIRD_FLAGS = ("--model.preset", "1x1x2x16", "--data.source", "sample", "--checkpoint.keep", 1, "--round.min_miners", 4)
"""The flags of the validators of f459135, without the rounds and those for their machine."""

FOURTH_ROUNDS = 8
_TEXT = ("--data.source", "corpus.txt", "--checkpoint.keep", 1, "--run.eval_every", 2, "--run.eval_windows", 16)
_GPT2 = ("--model.preset", "1x1x8x16", "--model.vocabulary", 300, "--optimizer.batch", 256)
FOURTH_FLAGS = {
    "streaming": (*_TEXT, *_GPT2, "--round.streaming", "on", "--round.min_miners", 2),
    "trained": (*_TEXT, *_GPT2, "--gradient.precision", "fp32"),
    "llama": (*_TEXT, "--optimizer.lr", 0.003, "--gradient.precision", "fp32"),
}
"""The same for 38efb05. Its `validator` wrote the first of these runs, and its `train` the others."""

FIFTH_ROUNDS = {"direct": 8, "lora": 8, "chats": 8, "streamed": 102}  # the ledger has a summary after round 100
_TUNING = ("--optimizer.lr", 0.003, "--optimizer.batch", 256, "--gradient.precision", "fp32")
FIFTH_FLAGS = {
    "direct": FOURTH_FLAGS["trained"],
    "lora": (*_TEXT, *_TUNING, "--model.init", "lora-base", "--lora.rank", 2),
    "chats": (*_TEXT, *_GPT2, *_TUNING, "--data.source", "chats.jsonl", "--model.preset", "1x1x8x64"),
    "streamed": (*FOURTH_FLAGS["streaming"], "--run.eval_every", 50, "--optimizer.lr", 0.003),
}
"""The same for 8fc1136. Its `validator` wrote the last of these runs, and its `train` the others, in direct rounds."""

SIXTH_ROUNDS = {"checked": 104, "sparse": 8, "joined": 8}
SIXTH_FLAGS = {
    "checked": (*FIFTH_FLAGS["streamed"], "--round.min_miners", 3),
    "sparse": (*_TEXT, *_GPT2, "--model.preset", "1x1x16x16", "--optimizer.name", "muon", "--round.min_miners", 2),
    "joined": (*_TEXT, *_TUNING, "--model.init", "joined-base", "--lora.rank", 2, "--round.min_miners", 2),
}
"""The same for 4d680da. Its `train` wrote the last of these runs, and its `validator` the others.

`sparse` has the optimizer of larger models, because with that of small ones no miner computes ahead.
"""

SEVENTH_ROUNDS = {"staked": 200, "logged": 24, "stopped": 5, "invited": 24}
_FOUR = (*FIFTH_FLAGS["streamed"], "--round.min_miners", 4)
SEVENTH_FLAGS = {
    "staked": (*_FOUR, "--ranking.period", 20, "--ranking.discount", 0.5),
    "logged": (*_FOUR, "--ranking.period", 8, "--round.streaming", "off"),
    "stopped": FIFTH_FLAGS["streamed"],
    "invited": (*FIFTH_FLAGS["streamed"], "--gradient.precision", "fp32"),
}
"""The same for ed2887e. Its `train` wrote the last of these runs, and its `validator` the others."""

EIGHTH_ROUNDS = {"complete": 10, "overfitted": 24, "interrupted": 2, "audited": 16, "stalled": 83}
_SHORT = ("--data.source", "short.txt", "--optimizer.lr", 0.05)
EIGHTH_FLAGS = {
    "complete": (*_TEXT, "--model.init", "complete-base", "--lora.rank", 2, "--tokens", 8192),
    "overfitted": (*FOURTH_FLAGS["trained"], *_SHORT),
    "interrupted": (*FOURTH_FLAGS["trained"], "--run.eval_every", 50, "--tokens", 1_000_000),
    "audited": (*SEVENTH_FLAGS["logged"], "--ranking.discount", 0.5, "--ranking.no_log_discount", 0.98, "--rounds", 16),
    "stalled": (*FOURTH_FLAGS["streaming"], *_SHORT, "--run.patience", 2),
}
"""All flags of 7f18a07 but those for the machine. Its `train` wrote the first three runs, `validator` the others."""

WRAPPED = "ed2887e-wrapped"
WRAPPED_FLAGS = (
    *("--model.init", "wrapped-base", "--data.source", "wrapped.jsonl", "--run.dir", "wrapped"),
    *("--optimizer.lr", "0.003", "--optimizer.batch", "256", "--validator.port", "0", "--dashboard.port", "0"),
)
"""The flags of `train` of ed2887e, without the rounds."""

GEMMA = "ed2887e-gemma"
_GEMMA = ("--data.source", "gemma.jsonl", "--optimizer.lr", "0.003", "--optimizer.batch", "256")
_GEMMA += ("--checkpoint.keep", "1", "--validator.port", "0", "--dashboard.port", "0")
GEMMA_FLAGS = {
    "gemma3": (*_GEMMA, "--model.init", "gemma3-base"),
    "gemma4": (*_GEMMA, "--model.init", "gemma4-base"),
    "gemma4-lora": (*_GEMMA, "--model.init", "gemma4-base", "--lora.rank", "2"),
}
"""The flags of `train` of ed2887e, without the run directory and the rounds."""

TABLE_RUNS = {
    "25f04f5": {"floats": "floats.jsonl", "dates": "dates.parquet", "plain": "plain.csv"},
    "56715e7": {
        "book": "book.xlsx",
        "errors": "errors.xlsx",
        "classes": "classes.parquet",
        "log": "log.csv",
        "thought": "thought.jsonl",
    },
}
"""The runs of `make_tables` by their release, each with its file."""

SHIRKER = "R2"  # the miner of `checked`, `staked` and `logged` that fails checks
WITHOUT_LOG = "R3"  # the miner of `staked` and `logged` that sends no work log
WITHOUT_STATES = "R4"  # the miner of `staked` that runs 4d680da, and so gets no exact checks


def unpack(name, folder):
    """Unpack an archive into `folder`; returns its run directory."""
    stems = ARCHIVES | {"project": PROJECT} | dict.fromkeys(FIFTH_FLAGS, FIFTH) | dict.fromkeys(SIXTH_FLAGS, SIXTH)
    stems |= dict.fromkeys(SEVENTH_FLAGS, SEVENTH) | dict.fromkeys(EIGHTH_FLAGS, EIGHTH)
    stems |= dict.fromkeys(GEMMA_FLAGS, GEMMA) | {"wrapped": WRAPPED} | dict.fromkeys(NINTH_ROUNDS, NINTH)
    stems |= {"host": "7f18a07-convicted", "run": "38efb05-conversations"} | dict.fromkeys(TENTH_ROUNDS, TENTH)
    stems |= dict.fromkeys(ELEVENTH_ROUNDS, ELEVENTH) | dict.fromkeys(("marked", "lined", "passed"), ROWS_ARCHIVE)
    stems |= {run: f"{commit}-tables" for commit, runs in TABLE_RUNS.items() for run in runs}
    with tarfile.open(fileobj=io.BytesIO(_decompressed(stems[name]))) as archive:
        archive.extractall(folder, **TAR_FILTER)  # noqa: S202  (our own archive)
    return folder / name


@functools.cache
def _decompressed(stem):
    return lzma.decompress((HERE / f"{stem}.tar.xz").read_bytes())


def write_hotkey(wallets, wallet, name):
    """Write the development key `//name`, which everybody can derive; returns its address."""
    keypair, file = sp_core.Keypair.create_from_uri(f"//{name}"), wallets / wallet / "hotkeys" / name
    file.parent.mkdir(parents=True, exist_ok=True)
    file.touch(0o600)
    file.write_bytes(sp_core.serialized_keypair_to_keyfile_data(keypair))
    return keypair.ss58_address
