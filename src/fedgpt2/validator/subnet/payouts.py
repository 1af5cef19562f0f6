"""When a validator on a subnet makes a payout, and when it sends the weights of one; without any effect.

The chain pays at the end of each epoch, by the weights that it then holds. So each payout must stand at the end of
exactly one epoch:

    made     from the middle of an epoch on, of all credit from before that epoch; until its last quarter, it
             waits for open checks, whose miners it would have to leave for the next payout
    sent     at once, and again if it changes in the epoch in which the chain has taken it
    taken    the chain has accepted it; from the end of that epoch on, the next one may be made
    shown    the chain holds it: at once, or under commit-reveal soon after the next epoch has begun

A payout that is late delays the next one, which then covers several periods. One that never shows is sent again. The
first half of an epoch is left alone so that miners always have unpaid credit to lose.

A full subnet evicts the hotkey that got least in the last epoch. So a miner that waits for its pay gets the smallest
weight that there is, which is too little to cheat for. `Arrears` makes up for weights that were revealed too early.
"""

from collections.abc import Collection, Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from fedgpt2.network.chain.neurons import Neuron
from fedgpt2.network.chain.weights import LARGEST, ChainWeights
from fedgpt2.protocol.pay import Period
from fedgpt2.types import Hotkey
from fedgpt2.validator.ranking.rank import to_u16
from fedgpt2.validator.subnet.arrears import Arrears

_SPARE_BLOCKS = 10  # by which a poll and a transaction may delay weights


class Sending(Struct, frozen=True):
    """An attempt to set weights. It is stored first, so the chain can tell after a crash whether it has succeeded."""

    weights: dict[Hotkey, float]
    block: int  # at which the chain was read for it
    updated: int  # the validator's last update on the chain until then

    def is_accepted(self, held: ChainWeights) -> bool:
        """Whether the chain has accepted weights since."""
        return held.updated > self.updated


class Payout(Struct, frozen=True):
    """The present payout, and how far it has come on the chain. Before the first one, `period.paid_until` is 0."""

    period: Period = Period()
    sendings: tuple[Sending, ...] = ()  # oldest first
    taken: int | None = None  # block in which the chain has accepted the first of them
    is_shown: bool = False  # whether the chain has held one of them
    is_early: bool = False  # whether the chain has revealed one of them just before an epoch paid, instead of after
    arrears: Arrears = Arrears()

    def seen(self, held: ChainWeights) -> "Payout":
        """Return the payout with what the chain says: its present epoch, and what became of the sendings."""
        # A run that begins late in an epoch adds it to the next: it would get an epoch's pay for little work.
        first = held.epoch + held.tempo if held.is_second_half else held.epoch
        number = max(self.period.number or first, held.epoch)
        payout = replace(self, period=replace(self.period, number=number))
        if self.is_shown or not (self.sendings and self.sendings[0].is_accepted(held)):
            return payout
        taken = held.updated if self.taken is None else self.taken
        is_revealed = held.epochs_since(taken) >= held.reveal_epochs
        is_shown = is_revealed and any(held.shows(each.weights, each.block) for each in self.sendings)
        is_early = is_shown and held.is_revealed_early and held.epochs_since(taken) == held.reveal_epochs
        return replace(payout, taken=taken, is_shown=is_shown, is_early=is_early)

    def is_dropped(self, held: ChainWeights) -> bool:
        """Whether the chain has accepted the weights, but does not show them when it should.

        A reveal waits for a key from outside the chain, so it has until the middle of its epoch.
        """
        if self.taken is None or self.is_shown:
            return False
        overdue = held.epochs_since(self.taken) - held.reveal_epochs
        return not held.reveal_epochs or overdue > 0 or (overdue == 0 and held.is_second_half)

    def may_end(self, held: ChainWeights, *, has_open_checks: bool = False) -> bool:
        """Whether the next payout may be made now. `has_open_checks`: whether any would hold credit back from it."""
        is_time = held.is_last_quarter if has_open_checks else held.is_second_half
        if not (is_time and held.may_send and self.period.number > self.period.paid_until):
            return False
        if not self.period.paid_until:  # an earlier run may have made a payout in this epoch
            return not held.updated or held.epochs_since(held.updated) > 0
        return self.is_shown and held.epochs_since(self.taken or 0) >= epochs_of_a_payout(held)

    def next(self, *, is_last: bool = False) -> "Payout":
        """Return the payout of all credit from before the present period.

        `is_last`: whether the run is over. The present period is then paid too: it may be short, and would otherwise
        get an epoch's pay to itself.
        """
        return Payout(Period(self.period.number, self.period.paid_until, self.period.number + is_last))

    def needs(self, weights: Mapping[Hotkey, float], held: ChainWeights) -> bool:
        """Whether the payout's `weights` are to be sent now."""
        if not (self.period.paid_until and held.may_send):
            return False
        if self.taken is None:
            return True
        is_current = self.sendings[-1].is_accepted(held) and _rounded(self.sendings[-1].weights) == _rounded(weights)
        return not is_current and not held.epochs_since(self.taken)

    def sending(self, weights: Mapping[Hotkey, float], held: ChainWeights) -> "Payout":
        """Return the payout just before its `weights` are sent."""
        accepted = [each for each in self.sendings if each.is_accepted(held)]
        return replace(self, sendings=(*accepted, Sending(dict(weights), held.block, held.updated)))


def _rounded(weights: Mapping[Hotkey, float]) -> dict[Hotkey, int]:
    return dict(zip(weights, to_u16(list(weights.values())), strict=True))


def epochs_of_a_payout(held: ChainWeights) -> int:
    """Return for how many epochs each payout stands; 1 unless the subnet's rules forbid it.

    Weights cannot change more often than the rate limit allows. Nor can a dropped reveal be made good once later
    payouts are committed. If each payout stands for n epochs and covers n periods, all tokens are still paid alike.
    """
    spare = min(_SPARE_BLOCKS, held.tempo // 4)
    return max(held.reveal_epochs, (held.rate_limit + spare) // held.tempo + 1)


def payout_weights(
    shares: Mapping[Hotkey, float],
    waiting: Collection[Hotkey],
    validator: Hotkey,
    neurons: Sequence[Neuron],
    held: ChainWeights,
) -> dict[Hotkey, float]:
    """Return the weights of a payout, with the smallest weight for each miner that waits for its pay.

    `shares`: each registered miner's share of the payout; empty if nothing is due.
    `waiting`: the registered miners that should not get an epoch of zero.
    `validator`: the hotkey that sets the weights.
    `neurons`, `held`: the subnet's hotkeys and rules.
    """
    # The chain divides its whole sum by the weights, so a weight is small only beside a large one. If nothing is due,
    # that is the owner's, whose pay is burned. Under Null consensus, this is also the only way to pay nobody.
    if not shares and held.owner and held.limit >= 1 and (waiting or held.is_null):
        shares = {held.owner: 1.0}
    # If the shares cannot take the whole sum within the subnet's limit, unchecked work would get the rest.
    if len(shares) * held.limit >= 1:
        cut = held.cut(shares)
        shares = dict.fromkeys(waiting, max(cut.values()) / LARGEST) | cut
    if held.most and len(shares) > held.most:  # the chain would refuse the whole row
        shares = dict(sorted(shares.items(), key=lambda each: -each[1])[: held.most])
    return weights_for(shares, validator, neurons, held.fewest)


def are_cleared(weights: Mapping[Hotkey, float], validator: Hotkey, held: ChainWeights) -> bool:
    """Whether the `validator`'s `weights` pay no miner, so that it can leave them on the chain after its run."""
    if weights.keys() <= {validator}:
        return True
    above_least = [hotkey for hotkey, weight in _rounded(weights).items() if weight > 1]
    return held.is_null and above_least == [held.owner] and len(weights) <= max(1, held.fewest)


def weights_for(
    tokens: Mapping[Hotkey, float], validator: Hotkey, neurons: Sequence[Neuron], fewest: int
) -> dict[Hotkey, float]:
    """Return the weights that pay the registered miners for their `tokens`.

    Weights cannot be empty. To pay nobody, the validator names only itself, which the chain always accepts and then
    ignores (https://github.com/opentensor/subtensor, `is_self_weight` in `subnets/weights.rs`, and `run_epoch.rs`).
    If the subnet demands weights for the `fewest` hotkeys, others get the smallest weight that there is.
    """
    weights = {each.hotkey: tokens[each.hotkey] for each in neurons if tokens.get(each.hotkey)}
    if not weights:
        return {validator: 1.0}
    least = max(weights.values()) / LARGEST
    weights = {hotkey: max(weight, least) for hotkey, weight in weights.items()}
    others = sorted((each for each in neurons if each.hotkey not in weights), key=lambda each: not each.permit)
    return weights | {each.hotkey: least for each in others[: max(0, fewest - len(weights))]}
