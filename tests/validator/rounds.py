"""One round of a leader, without the loop that overlaps and repeats rounds."""

from fedgpt2.event_loop import until_stopped
from fedgpt2.validator.round import judge_round, lead_round, take_step
from fedgpt2.validator.round_state import RoundState


async def run_whole_round(ctx, number, attempt=0):
    """Lead and commit a round, and return its record. Raises Stopped if `ctx.stop` is set before its step."""
    role, decided = await until_stopped(ctx.stop, lead_round(ctx, RoundState(number, attempt)))
    return await judge_round(ctx, role, await take_step(ctx, role, decided))
