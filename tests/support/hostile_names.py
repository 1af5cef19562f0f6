"""Invited miners with hostile names, and a run that they took part in."""

import hashlib
from contextlib import closing
from pathlib import Path

from fedgpt2.config import PRESETS, Ranking
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.ledger.tables import FORMAT
from fedgpt2.run.run_info import Identity, RunInfo, write_info
from fedgpt2.types import Digest, Hotkey
from fedgpt2.validator.ranking.table import no_evidence
from tests.support.records import miner_record, round_record
from tests.validator.ranking.runs import RUN_ID, write_run

_BASE58 = "123456789ABCDEFGHJKLMNPQRSTUVWXYZabcdefghijkmnopqrstuvwxyz"


def key(number: int) -> Hotkey:
    """48 characters in the form of a hotkey."""
    return Hotkey("5" + "".join(_BASE58[byte % 58] for byte in hashlib.sha512(bytes([number])).digest()[:47]))


ADA, RIVAL = key(0), key(1)
HOSTILE = (
    "<script>alert(1)</script>",
    "=1+1",
    '\x1b[2J\x1b]0;x\x07\n[red]`|"',
    "\u202e\u200fשרה 12",
    "W" * 10_000,
    "明" * 10_000,
)
NAMES = {ADA: "Ada", RIVAL: "Ada"} | {key(number): name for number, name in enumerate(HOSTILE, 10)}
PRIVATE = ("192.0.2.7", "private-folder", "a sentence of the text")  # what `write_named_run` stores besides


def is_harmless(text: str) -> bool:
    """Whether nothing is left of what makes the `HOSTILE` names hostile."""
    return not any(part in text for part in ("<script", "=1+1", "\x1b", "\x07", "[red]", "\u202e", "\u200f", "W" * 21))


def write_named_run(folder: Path, rounds: int = 3) -> None:
    """A run of the miners `NAMES`, and of one without a name that fails at its address."""
    address, private, sample = PRIVATE
    miners = [
        miner_record(hotkey, axon=hotkey, weight=0.1, tokens=1024 * place) for place, hotkey in enumerate(NAMES, 1)
    ]
    miners.append(miner_record(key(2), axon=f"{address}:8091", reason="cut_off", detail=f"/{private} at {address}"))
    values = {"evidence": no_evidence(Ranking(rule="verified", audits=0)), "sample": sample}
    write_run(folder, [round_record(n, miners, val_loss=9.0 - n, **values) for n in range(1, rounds + 1)])
    settings = {"model": {"preset": "tiny"}, "data": {"source": f"text:/{private}"}, "aggregation": {"rule": "mean"}}
    settings |= {"rounds": 0, "axons": {"addresses": [f"{address}:8091"]}}
    info = RunInfo(
        format=FORMAT,
        run_id=RUN_ID,
        identity=Identity(preset="tiny", seed=0, state_codec="fp32", optimizer="adamw", text="e" * 64),
        seed=0,
        manifest_digest=Digest("c" * 64),
        max_slots=16,
        evaluation_key_sha256="d" * 64,
        settings=settings,
        model=PRESETS["tiny"],
        versions={},
    )
    write_info(folder, info)
    with closing(Ledger(folder / "ledger.sqlite")) as ledger:
        for hotkey, name in NAMES.items():
            ledger.record_name(hotkey, name)
