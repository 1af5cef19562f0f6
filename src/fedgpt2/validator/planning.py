"""Make the plan of a round: ask the planner, and see that the slots have the text. Blocking.

A plan depends on measured times. A restarted validator repeats the rounds after its last checkpoint, and would measure
other times. So it follows the stored plans, as long as the same miners take part, and trains on the same text again.
"""

from collections.abc import Collection, Mapping

import msgspec

from fedgpt2.config import ValidatorConfig
from fedgpt2.data.corpus import Corpus
from fedgpt2.errors import EmptyShareError
from fedgpt2.plan.planner import Plan, plan_round
from fedgpt2.plan.workload import Workload
from fedgpt2.types import Hotkey, Trust

__all__ = ["encode_plan", "plan_for", "planned_miners", "stored_plan"]


def plan_for(
    config: ValidatorConfig,
    workload: Workload,
    corpus: Corpus,
    *,
    number: int,
    slots: Mapping[Hotkey, int],
    timed: bool = True,
    trust: Mapping[Hotkey, Trust] | None = None,
) -> Plan:
    """Plan round `number` for the miners with these `slots`; `timed` and `trust`: see `plan_round`.

    Raises CorpusError if the text cannot be read.
    """
    room: dict[Hotkey, int] = {}
    while True:  # only the pages that a plan needs are read, so what a slot lacks shows only then
        plan = plan_round(config, workload, list(slots), corpus.manifest.seq_len, room, timed=timed, trust=trust)
        for hotkey, windows in plan.windows.items():
            corpus.prefetch(number, [slots[hotkey]], windows)
        found = {hotkey: _windows(corpus, number, slots[hotkey], n) for hotkey, n in plan.windows.items()}
        if found == plan.windows:
            return plan
        room |= {hotkey: windows for hotkey, windows in found.items() if windows < plan.windows[hotkey]}


def encode_plan(plan: Plan) -> str:
    """Return a plan as it is stored."""
    return msgspec.json.encode(plan).decode()


def stored_plan(text: str | None, miners: Collection[Hotkey]) -> Plan | None:
    """Return the plan that is stored as `text`; None if there is none, or if it is not for exactly these `miners`."""
    plan = msgspec.json.decode(text or "null", type=Plan | None)
    return plan if plan is not None and set(plan.windows) == set(miners) else None


def planned_miners(text: str | None) -> set[Hotkey]:
    """Return the miners of the plan that is stored as `text`; none if there is no plan."""
    return set(msgspec.json.decode(text, type=Plan).windows) if text else set()


def _windows(corpus: Corpus, number: int, slot: int, wanted: int) -> int:
    """Return how many of the `wanted` windows a slot has in a round."""
    try:
        return corpus.assign(number, slot, wanted).n_windows
    except EmptyShareError:
        return 0
