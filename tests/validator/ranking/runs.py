"""Run directories with a ledger, ranked round by round as a validator does it."""

import json
from collections.abc import Callable, Iterable
from pathlib import Path

import msgspec

from fedgpt2.config import PRESETS
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.types import Hotkey
from fedgpt2.validator.ranking.table import Table, advance, encode_ranks
from tests.support.records import edit_entry

RUN_ID = "ab" * 32
SENDER = Hotkey("validator")


def write_run(folder: Path, rounds: Iterable[RoundRecord], *, keep: bool = True) -> Table:
    """A run directory of these rounds; the table after the last."""
    folder.mkdir(parents=True, exist_ok=True)
    facts = {"model": msgspec.to_builtins(PRESETS["tiny"]), "run_id": RUN_ID, "identity": {"codec.state": "fp32"}}
    (folder / "config.json").write_text(json.dumps(facts))
    ledger, table = Ledger(folder / "ledger.sqlite"), Table()
    ledger.create(RUN_ID)
    for record in rounds:
        table, ranked = advance(table, record)
        ledger.commit_round(ranked, sender=SENDER, ranking=encode_ranks(table) if keep else "")
    ledger.close()
    return table


def edit(folder: Path, seq: int, change: Callable[[dict], None]) -> None:
    """Change the body of an entry behind the ledger's back."""

    def changed(body: str) -> str:
        value = json.loads(body)
        change(value)
        return json.dumps(value, separators=(",", ":"))

    edit_entry(folder / "ledger.sqlite", seq, changed)
