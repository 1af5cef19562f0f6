"""Pay a run's credit by the epochs of its subnet: store and send what `payouts` decides, and tell the operator."""

import asyncio
from collections.abc import Mapping
from contextlib import closing, suppress
from functools import cache
from pathlib import Path

import msgspec
from msgspec.structs import replace

from fedgpt2.config import ValidatorConfig, path_of
from fedgpt2.errors import RunDirectoryError, TooEarlyError
from fedgpt2.event_loop import Stop, Stopped, off_loop, until_stopped
from fedgpt2.network.chain.neurons import check_permit
from fedgpt2.network.chain.subnet import Standing, Subnet, repeat
from fedgpt2.network.chain.weights import ChainWeights
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.pay import Period
from fedgpt2.reporting.observe.formatting import many
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.settings import has_checkpoint
from fedgpt2.system.storage.locks import exclusive
from fedgpt2.types import Hotkey
from fedgpt2.validator.miner_knowledge import RankingState, read_rounds
from fedgpt2.validator.ranking.table import doubts_in, payout, pays_by_period, ranks
from fedgpt2.validator.subnet.arrears import Arrears, shares_of
from fedgpt2.validator.subnet.payouts import Payout, are_cleared, epochs_of_a_payout, payout_weights

_KEY = "payout"  # in the ledger's values of the run
_BURNED = "under Null consensus they never expire, so the subnet gets no new TAO until somebody sets new weights"
_NEVER = 1 << 53  # a period after all others
_BLOCK_SECONDS = 12.0
_LEAST_POLLS = 4  # in an epoch, so that its second half has a poll and a retry
_PATIENCE_SECONDS = 10.0  # after which a follower without a leader opens its stored run


def stored_payout(ledger: Ledger) -> Payout:
    """Return the present payout of a run; an empty one if it has made none. Blocking. Raises RunDirectoryError."""
    try:
        return msgspec.json.decode(ledger.meta(_KEY) or "{}", type=Payout)
    except msgspec.DecodeError as error:
        raise RunDirectoryError(f"the ledger's entry on the last payout is damaged: {error}") from error


class EpochPay:
    """Keeps `ranking.period` at the chain's epoch, and sets each payout as the validator's weights."""

    def __init__(
        self, subnet: Subnet, signer: Signer, ranking: RankingState, ledger: Ledger, observer: Observer, stored: Payout
    ) -> None:
        """Create this before the first round, which needs the period. `stored`: see `stored_payout`."""
        self._subnet = subnet
        self._signer = signer
        self._ranking = ranking
        self._ledger = ledger
        self._observer = observer
        self._payout = stored
        self._is_over = False
        self._is_null = False  # whether the subnet had Null consensus at the last poll
        self._forfeiting: set[Hotkey] = set()  # unregistered miners whose loss has been reported
        self._advise = cache(self._say)
        ranking.period = stored.period

    async def update(self, standing: Standing, *, has_rounds: bool = True) -> None:
        """Make the next payout if it is due, and send the weights that the chain lacks.

        `has_rounds`: False if the run is only opened to pay it, so that its miners do not work.

        Raises ChainError, also if the validator is not registered or has no permit.
        """
        neurons, held = standing
        if held is not None:
            await self._observe(held)  # periods pass without a permit too
        check_permit(neurons, self._signer.hotkey)
        if held is None:
            return
        self._check_rules(held)
        self._report_forfeits(held)
        if self._payout.may_end(held, has_open_checks=self._at_stake() > 0):
            self._report_overpay(held)
            arrears = self._arrears_after(self._payout, held)
            period = self._payout.next(is_last=self._is_over).period
            checked = tuple(doubts_in(self._ranking.table).open_checks)
            await self._store(Payout(replace(period, held_back=checked), arrears=arrears))
        shares = shares_of(self._claims(held))
        is_training = has_rounds and not self._is_over
        waiting = self._waiting(held) if shares or is_training else set()
        weights = payout_weights(shares, waiting, self._signer.hotkey, neurons, held)
        if not self._payout.needs(weights, held):
            return
        await self._store(self._payout.sending(weights, held))
        with suppress(TooEarlyError):
            after = await self._subnet.weigh(self._signer, weights, neurons, held)
            if held.reveal_epochs:
                self._say(f"committed {self._described(held)}; the chain reveals them in a later epoch")
            await self._observe(after)

    def is_settled(self, held: ChainWeights) -> bool:
        """Whether all credit of registered miners is paid, and the chain will pay nobody again by these weights."""
        own = self._signer.hotkey
        present = self._payout.seen(held)
        later = self._tokens(Period(_NEVER, present.period.paid_until, _NEVER), held)
        is_sent = not all(are_cleared(each.weights, own, held) for each in present.sendings)
        is_waiting = not present.is_shown and (is_sent or shares_of(self._claims(held)))
        owed = shares_of(self._arrears_after(present, held).claims({}, held.registered))
        return not (later or is_waiting or owed) and are_cleared(held.weights, own, held)

    async def finish(self, stop: Stop, *, is_over: bool) -> None:
        """If the run `is_over`, pay the rest and clear the weights, unless `stop` is set; else say what is left."""
        self._is_over = is_over
        if is_over:
            with suppress(Stopped):
                await until_stopped(stop, self._settle())
                return
        endless = " without end, since weights never expire under Null consensus" if self._is_null else ""
        repeating = f"until then, the chain repeats the last payout{endless}"
        self._observer.announce(f"{self._subnet}: the same command pays the unpaid credit; {repeating}")

    async def _settle(self) -> None:
        """Poll the chain until `is_settled`, which takes some epochs."""
        announce = cache(self._observer.announce)

        async def step() -> bool:
            standing = await self._subnet.standing(self._signer.hotkey)
            if standing.held and self.is_settled(standing.held):
                announce(f"{self._subnet}: {self.settled_words(standing.held)}")
                return True
            announce(
                f"{self._subnet}: the run has ended; staying for some epochs, until its last two periods are paid and "
                "the weights are cleared; Ctrl-C leaves, and the same command pays the rest later"
            )
            await self.update(standing)
            return False

        await repeat(self._subnet, step, self._observer.notice)

    def settled_words(self, held: ChainWeights) -> str:
        """Say what the run leaves on the chain, once it `is_settled`."""
        cleared = "the weights are cleared"
        if held.is_null and held.owner in held.weights:
            cleared += f"; {_BURNED}"
        if tokens := self._at_stake():
            return f"{cleared}; open checks hold back {tokens:,} tokens, which one more round would free"
        return f"all credit is paid, and {cleared}"

    async def _observe(self, held: ChainWeights) -> None:
        """Take note of the epoch, and report weights that have arrived or are lost."""
        self._is_null = held.is_null
        before, seen = self._payout, self._payout.seen(held)
        is_dropped = seen.is_dropped(held)
        await self._store(Payout(seen.period, arrears=seen.arrears) if is_dropped else seen)
        if is_dropped:
            self._say(f"the chain has dropped {self._described(held)}; sending anew")
        elif seen.is_shown and not before.is_shown:
            self._say(f"set {self._described(held)}")
            if seen.is_early:
                self._say("the chain has paid by these weights an epoch early; later payouts make up for that")

    async def _store(self, present: Payout) -> None:
        """Let `present` take effect once it would survive a crash."""
        if present != self._payout:
            await off_loop(self._ledger.set_meta, {_KEY: msgspec.json.encode(present).decode()})
            self._payout = present
            self._ranking.period = present.period

    def _tokens(self, period: Period, held: ChainWeights) -> Mapping[Hotkey, float]:
        """Return the tokens of the registered miners in the payout of `period`."""
        tokens = payout(self._ranking.table, period) if period.paid_until else None
        return {hotkey: count for hotkey, count in (tokens or {}).items() if hotkey in held.registered}

    def _claims(self, held: ChainWeights) -> Mapping[Hotkey, float]:
        """Return the registered miners' claims on the present payout, in units of one payout."""
        return self._payout.arrears.claims(self._tokens(self._payout.period, held), held.registered)

    def _arrears_after(self, present: Payout, held: ChainWeights) -> Arrears:
        """Return what the `present` payout leaves to the next."""
        return present.arrears.after(self._claims(held), is_early=present.is_early, epochs=epochs_of_a_payout(held))

    def _waiting(self, held: ChainWeights) -> set[Hotkey]:
        """Return the registered miners that had unpaid credit or an open check after the last round.

        Payouts since then do not count, so a miner stays among them however long the present round takes.
        """
        lines = ranks(self._ranking.table)
        return {line.hotkey for line in lines if (line.credit or 0) > 0 or line.at_stake} & held.registered

    def _at_stake(self) -> int:
        """Return the unpaid tokens that open checks hold back."""
        return sum(max(0, line.credit or 0) for line in ranks(self._ranking.table) if line.at_stake)

    def _described(self, held: ChainWeights) -> str:
        period = self._payout.period
        if shares := shares_of(self._claims(held)):
            tokens = sum(self._tokens(period, held).values())
            work = f"{tokens:,.0f} tokens before block {period.paid_until}" if tokens else "pay that they have missed"
            return f"the weights of {many(len(shares), 'miner')} for {work}"
        return f"weights that pay nobody, as nothing is due from before block {period.paid_until}"

    def _check_rules(self, held: ChainWeights) -> None:
        """Say once if the subnet's rules or the polls do not allow a payout, or a weight above 0, in each epoch."""
        if (epochs := epochs_of_a_payout(held)) > 1:
            limit = f"its weights_rate_limit is {held.rate_limit} blocks, and an epoch has {held.tempo}"
            cause = f"it reveals weights after {epochs} epochs" if held.reveal_epochs == epochs else limit
            self._advise(f"{cause}, so each payout covers {epochs} epochs and stands for as many")
        if self._subnet.config.poll_seconds > (longest := held.tempo * _BLOCK_SECONDS / _LEAST_POLLS):
            self._advise(f"an epoch has only {held.tempo} blocks; set --chain.poll_seconds {longest:g}, or pay is late")
        empty_epoch = "pays all hotkeys alike" if held.is_null else "exposes the miners to eviction"
        if held.owner is None:
            self._advise(f"no owner's hotkey is registered, so an epoch in which nothing is due {empty_epoch}")
        if held.limit < 1:
            self._advise(f"it has a max_weights_limit, so an epoch in which nothing is due {empty_epoch}")
        if held.limit < 1 and held.fewest > 1:
            rules = f"it demands {held.fewest} weights and limits each to {held.limit:.0%}"
            self._advise(f"{rules}, so hotkeys that have earned nothing get large shares while few miners are due")

    def _report_forfeits(self, held: ChainWeights) -> None:
        """Say once of each miner that is not registered how much credit the chain cannot pay it."""
        taken = self._payout.taken
        is_paid = taken is not None and held.epochs_since(taken) > held.reveal_epochs
        self._forfeiting -= held.registered
        for line in ranks(self._ranking.table.at(self._payout.period)):
            if line.hotkey in held.registered or line.hotkey in self._forfeiting:
                continue
            tokens = max(0, line.credit or 0) + (0.0 if is_paid else line.payout or 0.0)
            if tokens:
                self._forfeiting.add(line.hotkey)
                loss = f"forfeits its unpaid {tokens:,.0f} tokens unless it registers before their payout"
                self._say(f"miner {line.hotkey} is not registered, and {loss}")

    def _report_overpay(self, held: ChainWeights) -> None:
        """Say if the payout that ends now has paid miners in too many epochs."""
        taken = self._payout.taken
        pays = shares_of(self._claims(held))
        if taken and pays and (further := held.epochs_since(taken) - epochs_of_a_payout(held)) > 0:
            self._say(f"the last payout was not replaced in time, and is repeated in {many(further, 'more epoch')}")

    def _say(self, line: str) -> None:
        self._observer.notice(f"{self._subnet}: {line}")


async def open_epoch_pay(
    config: ValidatorConfig,
    subnet: Subnet | None,
    signer: Signer,
    ranking: RankingState,
    ledger: Ledger,
    observer: Observer,
) -> EpochPay | None:
    """Restore the period before the first round; None unless the run is on a subnet and pays by periods."""
    if subnet is None or not pays_by_period(config.ranking):
        return None
    return EpochPay(subnet, signer, ranking, ledger, observer, await off_loop(stored_payout, ledger))


async def pay_stored_run(config: ValidatorConfig, subnet: Subnet, signer: Signer, observer: Observer) -> None:
    """Pay the credit in `--run.dir`, if there is any, while a follower looks for a leader that may never return.

    Raises RunDirectoryError.
    """
    await asyncio.sleep(_PATIENCE_SECONDS)
    folder = path_of("--run.dir", config.run.dir)
    if not await off_loop(has_checkpoint, folder):
        return
    with exclusive(folder, "is in use by another validator"), closing(Ledger(folder / "ledger.sqlite")) as ledger:
        ranking, stored = await off_loop(_read_stored, config, folder / "ledger.sqlite")
        if not pays_by_period(ranking.table.rule):
            return
        pay, say_once = EpochPay(subnet, signer, ranking, ledger, observer, stored), cache(observer.notice)

        async def step() -> None:
            standing = await subnet.standing(signer.hotkey)
            if standing.held and pay.is_settled(standing.held):
                say_once(f"{subnet}: {pay.settled_words(standing.held)}")
            else:
                await pay.update(standing, has_rounds=False)

        await repeat(subnet, step, observer.notice)


def _read_stored(config: ValidatorConfig, file: Path) -> tuple[RankingState, Payout]:
    with closing(Ledger(file, reading=True)) as ledger:
        return read_rounds(config, ledger).ranking, stored_payout(ledger)
