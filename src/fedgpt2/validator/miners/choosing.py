"""Ask the planner for the way of training and the miners of a round, in a run that leaves these to it."""

from collections.abc import Callable, Collection
from dataclasses import replace
from functools import cache
from statistics import median_low

from fedgpt2 import codec
from fedgpt2.codec.base import Role
from fedgpt2.config import ValidatorConfig
from fedgpt2.link.base import ConnectedMiner
from fedgpt2.plan.choice import Candidate, Choice, choose, machines_of
from fedgpt2.plan.forecast import Exchange, Run
from fedgpt2.plan.joining import awaiting_return, with_time_to_join
from fedgpt2.plan.schedule import round_tokens
from fedgpt2.plan.workload import Workload
from fedgpt2.protocol.messages import ROUNDED_CODEC
from fedgpt2.protocol.round_record import ForecastRecord
from fedgpt2.types import Hotkey, ModelShape

__all__ = ["body_bytes", "choice_for", "forecast_of", "joining", "run_of"]

_UPLINK = (
    "miners receive more slowly than they send, so this validator's uplink seems to be the limit: "
    "run it on a faster one, or upload each update once with --mirror.store"
)
_TOKENS_PER_PARAMETER = 20  # of a run without an end (Hoffmann et al., 2022, https://arxiv.org/abs/2203.15556)
_HOME_UPLINK = 8 / 20e6  # seconds per byte
_SHARED_UPLINK = 3  # from so many miners on, slow downloads point to the validator's uplink


def joining(workload: Workload, miners: Collection[ConnectedMiner]) -> set[Hotkey]:
    """Return the remote miners for whose weights the next round should not wait.

    With complete weights in every round, that holds only until their link is measured; the planner then decides.
    """
    new = [each.hotkey for each in miners if not each.loopback and each.hotkey not in workload.current]
    return {key for key in new if workload.current and (workload.stream or workload.speed(key).link.down is None)}


def run_of(config: ValidatorConfig, pause: float, text_tokens: Callable[[], int] | None = None) -> Run:
    """Describe a run with resolved settings. Without `--tokens`, it lasts one pass over `text_tokens`, if given."""
    shape, finest = config.model.shape, config.codec.finest
    parameters = shape.spec().parameters
    tokens = config.tokens or (text_tokens() if text_tokens else _TOKENS_PER_PARAMETER * parameters)
    sent: tuple[str, Role] = (finest.update, "update") if finest.sends_updates else (finest.state, "state")
    return Run(
        parameters=parameters,
        tokens=tokens,
        batch=round_tokens(config, tokens // 2),
        pause=pause,
        weights_bytes=body_bytes(shape, *sent),
        gradient_bytes=body_bytes(shape, finest.gradient, "gradient"),
    )


def choice_for(
    config: ValidatorConfig,
    workload: Workload,
    run: Run,
    miners: Collection[ConnectedMiner],
    unlogged: Collection[Hotkey] = (),
    *,
    may_stream: bool = True,
    duplex: bool = True,
) -> Choice | None:
    """Choose for the `miners`; None before a speed is known. Audits of the `unlogged` ones need whole answers.

    `may_stream`: whether the data allows that. `duplex`: whether the followers can read the record of a duplex round.
    """
    machines = machines_of(workload, [each.hotkey for each in miners])
    if not machines:
        return None
    receiving = joining(workload, miners).intersection(workload.failed)
    for hotkey in receiving:
        link = workload.speed(hotkey).link
        machine = machines[hotkey]
        if link.down is None and config.mirror.store:  # the upload to the mirror reports no progress
            machines[hotkey] = replace(machine, down=_HOME_UPLINK, up=_HOME_UPLINK)
        elif link.up is None and len(receiving) >= _SHARED_UPLINK:  # a slow download then implies no slower upload
            machines[hotkey] = replace(machine, up=min(machine.up, machine.down))
    whole = body_bytes(config.model.shape, ROUNDED_CODEC, "state")
    candidates = {
        each.hotkey: Candidate(
            machines[each.hotkey],
            streams=each.streams and each.hotkey not in unlogged,
            loopback=each.loopback,
            duplex=duplex and each.duplex,
            joining=0.0 if each.hotkey in workload.current else whole * machines[each.hotkey].down,
        )
        for each in miners
    }
    if workload.vanished_in and may_stream and all(each.loopback and each.streams for each in candidates.values()):
        return awaiting_return(run, candidates, workload.vanished_in)
    present = Exchange.of(workload.stream) if workload.stream else None
    left = max(1, run.tokens - workload.tokens) if config.tokens else run.tokens
    forced = config.round.streaming == "on"
    choice = choose(
        run, candidates, left=left, least=config.round.min_miners, present=present, forced=forced, may_stream=may_stream
    )
    return with_time_to_join(choice, {hotkey: candidates[hotkey].joining for hotkey in receiving})


def forecast_of(run: Run, choice: Choice, *, mirror: bool = False) -> ForecastRecord:
    """Return what a round's record says of the choice; `mirror`: whether the run already has one."""
    machines = choice.machines.values()
    # at home a download is faster than an upload
    shared = len(machines) >= _SHARED_UPLINK and median_low(each.down - 1.5 * each.up for each in machines) > 0.0
    return ForecastRecord(
        seconds=round(choice.estimate.seconds, 1),
        alone=round(run.tokens / choice.estimate.token_factor / max(each.speed for each in machines), 1),
        left_out=dict(choice.left_out),
        advice=_UPLINK if shared and choice.estimate.exchange and not mirror else "",
    )


@cache
def body_bytes(shape: ModelShape, name: str, role: Role = "gradient") -> int:
    """Return the most bytes of a model's weights, update or gradient in the codec `name`."""
    return codec.get(name, role).longest_body(shape.schema())
