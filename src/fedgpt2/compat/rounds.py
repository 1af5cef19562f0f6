"""The function of 0a6a106 that ran one round."""

from dataclasses import replace

from fedgpt2.compat.simulation import as_dict
from fedgpt2.event_loop import Stop
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.round import run_whole_round

__all__ = ["run_round"]


async def run_round(run: RunContext, number: int, attempt: int, stop: Stop) -> dict[str, object]:
    """Run one round, and return its line of rounds.jsonl. Raises Stopped if `stop` is set before the step."""
    return as_dict(await run_whole_round(replace(run, stop=stop), number, attempt))
