"""Size the orders of a round whose codecs follow the links, and whose miners may compute ahead.

`transfers` chooses the codecs first, and may raise the batch. What a miner has computed ahead counts towards its order.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from msgspec import structs

from fedgpt2.compat.planner.transfers import Transfers, plan_transfers, with_finer_codecs
from fedgpt2.protocol.round_record import TransferRecord
from fedgpt2.training.algorithms import algorithm_of
from fedgpt2.types import Hotkey
from fedgpt2.validator.plan.gradient_orders import (
    COMPUTING,
    DEADLINE_SHARE,
    Plan,
    RoundTerms,
    Worker,
    joint_rate,
    limited,
    plan_orders,
)
from fedgpt2.validator.plan.offers import Bound, Offer
from fedgpt2.validator.plan.schedule import largest_round, round_tokens
from fedgpt2.validator.plan.workload import Workload

__all__ = ["plan_with_codecs"]

_WORTH_AHEAD = 0.5  # computing ahead gains too little if an order takes less than this share of the time between two
_ROUNDING = 1e-6  # windows; a number that floats miss by less counts as reached


def plan_with_codecs(
    terms: RoundTerms, miners: Mapping[Hotkey, Worker], offers: Mapping[Hotkey, Offer], bounds: Mapping[Hotkey, Bound]
) -> Plan:
    """Choose the codecs by the links, and return a plan whose orders hide the transfers if their limits allow.

    It also says how much each miner may compute ahead, and leaves out the few whose links are too slow.
    `terms`: the round's settings and measurements.
    `miners`: the speed and limits of each miner that has data.
    `offers`: the bytes of each miner's transfers in each codec.
    `bounds`: the largest orders of the miners without a work log, by codec.
    """
    config = terms.config
    workload = terms.workload
    seq_len = terms.seq_len
    seconds = _batch_seconds(terms, [*miners.values()])
    chosen = with_finer_codecs(plan_transfers(config, workload, offers, seconds), workload, offers, bounds)
    miners = limited(miners, {key: bound[chosen.gradients[key]] // seq_len for key, bound in bounds.items()})
    miners = {key: _linked(each, key, chosen, workload, seq_len) for key, each in miners.items()}
    taking_part = {key: each for key, each in miners.items() if key not in chosen.too_slow} or miners

    # a batch that grows to hide the transfers leaves room for the miners' encoding, which their paces include
    has_grown = seconds and chosen.seconds > seconds[0]
    speedup = max(workload.speedup, 1 / COMPUTING if has_grown else 1.0)
    batch = int(chosen.seconds * speedup * joint_rate([*taking_part.values()], robust=terms.robust) + _ROUNDING)
    plan = plan_orders(terms, taking_part, batch)

    ahead = {key: _ahead(terms, each, plan.windows[key], chosen.ahead) for key, each in taking_part.items()}
    transfers = TransferRecord(
        update=chosen.update,
        update_bytes=min(offer.updates[chosen.update] for offer in offers.values()),
        gradients={key: chosen.gradients[key] for key in taking_part},
        ahead={key: n * seq_len for key, n in ahead.items() if n and offers[key].ahead and plan.record.limit != "end"},
        seconds=round(chosen.seconds, 3),
        down=chosen.down and round(8e-6 / chosen.down, 3),
        up=chosen.up and round(8e-6 / chosen.up, 3),
        left_out={key: why for key, why in chosen.too_slow.items() if key not in taking_part},
    )
    return Plan(plan.windows, structs.replace(plan.record, transfers=transfers))


def _linked(miner: Worker, hotkey: Hotkey, chosen: Transfers, workload: Workload, seq_len: int) -> Worker:
    """Return `miner` with the seconds of its transfers, and the sequences that it computes ahead during them.

    `hotkey`: its key in `chosen`, the round's codecs and their expected times.
    `workload`: has the tokens that its last order announced.
    `seq_len`: the tokens of a sequence.
    """
    receiving, sending = chosen.times.get(hotkey, (miner.transfer, 0.0))
    lead = workload.ahead.get(hotkey)
    head = min(lead.tokens / seq_len, (lead.seconds + receiving) / miner.seconds) if lead and miner.seconds else 0.0
    return replace(miner, transfer=receiving + sending, head=head)


def _batch_seconds(terms: RoundTerms, miners: Sequence[Worker]) -> tuple[float, float] | None:
    """Return the seconds that all `miners` need for the scheduled batch, and for the largest that slow links allow.

    With `--data.windows`, both are the time for the fixed orders. Both are capped by the available data and at half of
    `--round.deadline`. Returns None if no speed is known.
    """
    config = terms.config
    workload = terms.workload
    seq_len = terms.seq_len
    if not (rate := joint_rate(miners, robust=terms.robust)):
        return None
    fixed = config.data.windows * len(miners)
    room = sum(each.room for each in miners)
    batches = round_tokens(config, workload.tokens), largest_round(config, workload.tokens)
    least, most = (
        min(min(fixed or each / seq_len, room) / rate, DEADLINE_SHARE * config.round.deadline) for each in batches
    )
    return least, most


def _ahead(terms: RoundTerms, miner: Worker, windows: int, share: float) -> int:
    """Return the maximum number of sequences that a miner may compute before its next order.

    It is 0 if the order is short compared with the miner's wait between orders, unless `--round.ahead` is set.
    `windows`: the sequences of its present order.
    `share`: the part of an order that may be computed ahead.
    """
    brief = windows * (miner.seconds or 0.0) < _WORTH_AHEAD * (miner.transfer + terms.workload.pause)
    required = algorithm_of(terms.config).overlap(terms.config).least
    return 0 if brief and not required else int(share * windows + _ROUNDING)
