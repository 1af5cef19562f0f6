"""Get the plan of a round: ask the planner, see that the slots have the text, and store the plan. Blocking.

A plan depends on measured times. A restarted validator repeats the rounds after its last checkpoint, and would measure
other times. So it follows the stored plans, as long as the same miners take part, and trains on the same text again.
"""

from collections.abc import Sequence

import msgspec

from fedgpt2.data.corpus import Corpus
from fedgpt2.errors import EmptyShareError
from fedgpt2.link.base import ConnectedMiner
from fedgpt2.plan.planner import Plan, plan_round
from fedgpt2.types import Hotkey
from fedgpt2.validator.context import RunContext

__all__ = ["plan_for"]


def plan_for(ctx: RunContext, number: int, chosen: Sequence[tuple[ConnectedMiner, int]]) -> Plan:
    """Return the plan of round `number` for the (miner, slot) in `chosen`. Raises CorpusError if text is unreadable."""
    slots, ledger = {miner.hotkey: slot for miner, slot in chosen}, ctx.directory.ledger
    stored = msgspec.json.decode(ledger.plan(number) or "null", type=Plan | None)
    if stored is not None and stored.windows.keys() == slots.keys():
        return stored
    room: dict[Hotkey, int] = {}
    while True:  # only the pages that a plan needs are read, so what a slot lacks shows only then
        plan = plan_round(ctx.config, ctx.workload, list(slots), ctx.corpus.manifest.seq_len, room, timed=ctx.timed)
        for hotkey, windows in plan.windows.items():
            ctx.corpus.prefetch(number, [slots[hotkey]], windows)
        found = {hotkey: _windows(ctx.corpus, number, slots[hotkey], n) for hotkey, n in plan.windows.items()}
        if found == plan.windows:
            ledger.store_plan(number, msgspec.json.encode(plan).decode())
            return plan
        room |= {hotkey: windows for hotkey, windows in found.items() if windows < plan.windows[hotkey]}


def _windows(corpus: Corpus, number: int, slot: int, wanted: int) -> int:
    """Return how many of the `wanted` windows a slot has in a round."""
    try:
        return corpus.assign(number, slot, wanted).n_windows
    except EmptyShareError:
        return 0
