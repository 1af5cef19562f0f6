"""Each token is paid in exactly one of the chain's epochs, whatever the rounds, the chain and the validator do."""

from collections import Counter
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

import pytest
from msgspec import structs

from fedgpt2.config import Ranking
from fedgpt2.errors import ChainError, RunDirectoryError
from fedgpt2.event_loop import Stop
from fedgpt2.protocol.pay import Draw, Opening
from fedgpt2.protocol.round_record import Trace
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.validator.miner_knowledge import RankingState
from fedgpt2.validator.ranking.table import advance, doubts_in, no_evidence, ranks
from fedgpt2.validator.subnet.epoch_pay import EpochPay, stored_payout
from tests.support.records import miner_record, round_record

POLL = 30  # blocks
LEAST = 1 / 65535  # the smallest weight on the chain, relative to the largest
RELEASED_ENTRY = Path(__file__).with_name("payout-ed2887e.json").read_text()
BOTH_MODES = pytest.mark.parametrize("commit_reveal", [False, True], ids=["plain", "commit-reveal"])


class Validator(Observer):
    """Credits all tokens of its rounds, and pays them on a chain whose blocks it advances."""

    def __init__(self, subnet, chain, signers, ledger):
        self.said, self.miners = [], [signer.hotkey for signer in signers[1:]]
        self.earned = {}  # period -> hotkey -> tokens
        self.subnet, self.chain, self.signer, self.ledger = subnet, chain, signers[0], ledger
        self.ranking = RankingState()
        self.restart()

    def notice(self, line):
        self.said.append(line)

    def says(self, words):
        return sum(words in line for line in self.said)

    def restart(self):
        self.ranking = RankingState(self.ranking.table)
        self.pay = EpochPay(self.subnet, self.signer, self.ranking, self.ledger, self, stored_payout(self.ledger))

    def round(self, *tokens, period=None, **checks):
        """End a round; without `tokens`, the miners' shares are others in each round."""
        period, number = period or self.ranking.period, self.ranking.table.round + 1
        work = dict(zip(self.miners, tokens or (1000, 100 * number), strict=False))
        record = round_record(number, [miner_record(hotkey, tokens=count) for hotkey, count in work.items()])
        evidence = structs.replace(no_evidence(Ranking(rule="verified", audits=0, period=1000)), period=period)
        evidence = structs.replace(evidence, **checks)
        self.ranking.table, _ = advance(self.ranking.table, structs.replace(record, evidence=evidence))
        self.earned.setdefault(period.number, Counter()).update(work)

    async def poll(self):
        await self.pay.update(await self.subnet.standing(self.signer.hotkey))

    async def run(self, epochs, round_blocks=None, *, restarts=False):
        """Poll for so many epochs, in which a round ends at each multiple of `round_blocks`."""
        for _ in range(round(epochs * self.chain.tempo / POLL)):
            with suppress(ChainError):
                await self.poll()
            if round_blocks and self.chain.block % round_blocks == 0:
                self.round()
            if restarts:
                self.restart()
            self.chain.block += POLL

    async def settle(self):
        """Poll until the validator would leave; the chain then goes on without it."""
        for _ in range(20):
            if self.pay.is_settled((await self.subnet.standing(self.signer.hotkey)).held):
                self.chain.block += 3 * self.chain.tempo
                return
            await self.run(0.5)
        pytest.fail("the validator never leaves")

    async def finish(self):
        """End the run, and pay the rest."""
        stop = Stop()
        stop.set()
        await self.pay.finish(stop, is_over=True)
        await self.settle()

    def paid(self):
        """Each hotkey's pay so far; the miners' pay in one epoch is 1."""
        return sum(map(Counter, self.payouts()), Counter())

    def deserved(self):
        """What `paid` should be in the end, if each period is worth one epoch."""
        return pytest.approx(sum((Counter(each.expected) for each in self.shares()), Counter()), abs=1e-3)

    def payouts(self):
        return [epoch.pay for epoch in self.chain.epochs if epoch.pay]

    def shares(self, *groups):
        """The pay that is right for each group of periods, which count from 0; by default each period is a group."""
        periods = list(self.earned.values())
        sums = [sum((periods[each] for each in group), Counter()) for group in groups] or periods
        return [pytest.approx({key: count / each.total() for key, count in each.items()}, abs=1e-4) for each in sums]


@pytest.fixture
def validator(subnet, chain, signers, tmp_path):
    chain.block = 3 * chain.tempo
    chain.epochs.clear()  # those before the run
    with closing(Ledger(tmp_path / "ledger.sqlite")) as ledger:
        yield Validator(subnet, chain, signers, ledger)


@pytest.mark.slow
@BOTH_MODES
@pytest.mark.parametrize("round_blocks", [POLL, 900], ids=["short rounds", "long rounds"])
@pytest.mark.parametrize("restarts", [False, True], ids=["steady", "restarts"])
async def test_each_period_is_paid_in_one_epoch(validator, chain, commit_reveal, round_blocks, restarts):
    chain.commit_reveal = commit_reveal
    await validator.run(5, round_blocks, restarts=restarts)
    await validator.settle()
    assert validator.payouts() == validator.shares()
    epochs_later = 3 if commit_reveal else 2  # from the beginning of the work
    expected = [number + epochs_later * chain.tempo for number in validator.earned]
    assert [epoch.block for epoch in chain.epochs if epoch.pay] == expected
    assert len(chain.weights) == len({block // chain.tempo for block, _, _ in chain.weights})  # each has a fee
    assert not chain.refused
    assert validator.says("dropped") == validator.says("repeated") == 0


@pytest.mark.parametrize("arrives", [True, False])
async def test_a_payout_waits_a_while_for_an_open_check(validator, chain, arrives):
    await validator.run(1.4, POLL)
    first, second = validator.miners[:2]
    validator.round(draws=(Draw(first, 0, "1" * 64),))
    await validator.run(0.25)
    if arrives:
        validator.round(openings=(Opening(first, validator.ranking.table.round, "uploaded", cosine=1.0),))
    await validator.run(0.5)
    held_back = [pytest.approx({first: LEAST, second: 1.0}, rel=1e-3)]
    assert validator.payouts() == (validator.shares([0]) if arrives else held_back)


def draws(*miners):
    return tuple(Draw(hotkey, 0, "1" * 64) for hotkey in miners)


@pytest.mark.slow
@BOTH_MODES
async def test_where_checks_hold_all_credit_back_nobody_gets_zero_and_noise_no_pay(validator, chain, commit_reveal):
    chain.commit_reveal = commit_reveal
    chain.register(chain.owner_hotkey)
    first, second, cheat, idle = validator.miners
    await validator.poll()
    validator.round(3000, 1000, 10**9, draws=draws(first, second, cheat))
    await validator.run(2)
    passed = [Opening(hotkey, 1, "uploaded", cosine=1.0) for hotkey in (first, second)]
    validator.round(3000, 1000, openings=(*passed, Opening(cheat, 1, "missing")))
    await validator.finish()
    assert all(epoch.pay.keys() >= {first, second} for epoch in chain.epochs[commit_reveal:][:3])
    assert validator.paid() == pytest.approx({first: 0.75, second: 0.25, cheat: 0}, abs=3 * LEAST)
    assert idle not in validator.paid()


@pytest.mark.slow
@pytest.mark.parametrize("has_owner", [True, False])
@pytest.mark.parametrize("max_weight", [1.0, 0.6, 0.3])
async def test_fresh_keys_that_stall_their_uploads_earn_next_to_nothing(validator, chain, has_owner, max_weight):
    chain.max_weight = max_weight
    if has_owner:
        chain.register(chain.owner_hotkey)
    cheats = validator.miners[2:]
    await validator.poll()
    validator.round(10**6, 1, 10**9, 10**9, draws=draws(*cheats))
    await validator.run(4)
    assert validator.paid().total() == pytest.approx(1, abs=1e-3)
    assert all(validator.paid()[hotkey] <= 4 * LEAST for hotkey in cheats)
    assert validator.says("no owner's hotkey") == (not has_owner)
    assert validator.says("max_weights_limit") == (max_weight < 1)


@pytest.mark.slow
@BOTH_MODES
async def test_rounds_that_outlast_an_epoch_leave_no_epoch_of_zero(validator, chain, commit_reveal):
    chain.commit_reveal = commit_reveal
    chain.register(chain.owner_hotkey)
    await validator.run(8.5, 1080, restarts=True)
    assert all(epoch.pay.keys() == set(validator.miners[:2]) for epoch in chain.epochs[commit_reveal:])
    await validator.finish()
    assert validator.paid() == validator.deserved()
    assert chain.weights[-1][2].keys() == {validator.signer.hotkey}  # burning would cost the subnet TAO
    assert validator.says("dropped") == validator.says("repeated") == 0


@pytest.mark.parametrize("fewest", [1, 3])
async def test_under_null_consensus_idle_hotkeys_earn_neither_in_a_run_nor_after_it(validator, chain, fewest):
    chain.consensus = "Null"
    chain.fewest_weights = fewest
    chain.register(chain.owner_hotkey)
    await validator.run(3, 1080)
    await validator.finish()
    assert validator.paid() == validator.deserved()
    await validator.pay.finish(Stop(), is_over=True)
    assert "no new TAO" in validator.said[-1]


@pytest.mark.slow
@pytest.mark.parametrize("has_owner", [True, False])
@pytest.mark.parametrize("early", [{1}, {2}, {2, 3}, {2, 4}, {7}, range(2, 99)], ids=str)
async def test_later_payouts_make_up_for_early_reveals(validator, chain, early, has_owner):
    chain.commit_reveal = True
    if has_owner:
        chain.register(chain.owner_hotkey)
    for epoch in range(8):
        await validator.poll()  # the last epoch ends here
        chain.reveals_early = epoch in early
        await validator.run(1, 4 * POLL if epoch < 6 else None, restarts=True)
    await validator.poll()
    chain.reveals_early = 8 in early
    await validator.finish()
    assert validator.paid() == validator.deserved()
    assert validator.says("an epoch early")


@pytest.mark.slow
async def test_miners_whose_checks_are_open_in_turn_are_paid_in_each_epoch_and_by_their_tokens(validator, chain):
    chain.register(chain.owner_hotkey)
    openings = ()
    for number, drawn in enumerate(2 * validator.miners, 1):
        await validator.poll()
        validator.round(4000, 3000, 2000, 1000, draws=draws(drawn), openings=openings)
        openings = (Opening(drawn, number, "uploaded", cosine=1.0),)
        await validator.run(1)
    validator.round(4, 3, 2, 1, openings=openings)
    assert all(epoch.pay.keys() == set(validator.miners) for epoch in chain.epochs)
    await validator.finish()
    # Credit that is held back makes one payout thinner and the next one fuller, and the chain pays both alike.
    assert [validator.paid()[each] for each in validator.miners] == pytest.approx([3.2, 2.4, 1.6, 0.8], abs=0.1)


async def test_the_credit_that_a_deregistered_hotkey_forfeits_is_reported_once(validator, chain):
    await validator.run(1.25, POLL)
    chain.deregister(validator.miners[0])
    await validator.settle()
    assert validator.says("forfeits") == 1
    assert validator.says(f"{validator.miners[0]} is not registered, and forfeits its unpaid 15,000 tokens") == 1


async def test_a_hotkey_that_is_deregistered_after_its_pay_forfeits_nothing(validator, chain):
    await validator.run(1, POLL)
    await validator.run(1.25)
    chain.deregister(validator.miners[0])
    await validator.settle()
    assert not validator.says("forfeits")


async def test_miners_that_all_earn_only_a_tenth_share_the_whole_pay(validator):
    miners = tuple(validator.miners[:2])
    rule = Ranking(rule="verified", period=1000, discount=0.9)
    traces = tuple(Trace(hotkey=each, layer=0, spans=64, span=16, share=1.0, trials=64, sigmas=20) for each in miners)
    await validator.poll()
    for _ in range(20):
        validator.round(3000, 1000, rule=rule, weak=miners, traces=traces)
    assert [line.total for line in ranks(validator.ranking.table)] == pytest.approx([6000, 2000], rel=0.1)
    await validator.settle()
    assert validator.payouts() == validator.shares()


async def test_credit_stays_unpaid_until_the_middle_of_the_next_epoch(validator, chain):
    await validator.run(1.5, POLL)
    assert validator.ranking.period.paid_until == 3 * chain.tempo
    await validator.poll()
    assert structs.astuple(validator.ranking.period) == (4 * chain.tempo, 3 * chain.tempo, 4 * chain.tempo, ())


async def test_a_run_that_begins_late_in_an_epoch_pays_its_first_rounds_with_the_next(validator, chain):
    chain.block += 3 * chain.tempo // 4
    await validator.run(2.25, POLL)
    await validator.settle()
    assert [*validator.earned] == [4 * chain.tempo, 5 * chain.tempo]
    assert validator.payouts() == validator.shares()


@pytest.mark.slow
@BOTH_MODES
async def test_periods_merge_after_an_outage_over_a_whole_epoch(validator, chain, commit_reveal):
    chain.commit_reveal = commit_reveal
    await validator.run(2.25, POLL)
    chain.failure = ConnectionResetError("reset")
    await validator.run(1, POLL)
    chain.failure = None
    await validator.run(0.75, POLL)
    await validator.settle()
    assert validator.payouts() == validator.shares([0], [0], [1, 2], [3])  # nobody could replace the first payout
    assert validator.says("is repeated in 1 more epoch") == 1


@pytest.mark.slow
@BOTH_MODES
async def test_a_payout_that_the_chain_takes_late_delays_the_next(validator, chain, commit_reveal):
    chain.commit_reveal = commit_reveal
    await validator.run(1, POLL)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(chain, "_too_soon", lambda _signer: True)
        await validator.run(1, POLL)
    await validator.run(1, POLL)
    await validator.settle()
    assert validator.payouts() == validator.shares([0], [1, 2])


@pytest.mark.slow
@BOTH_MODES
@pytest.mark.parametrize("arrives", [False, True])
async def test_a_crash_while_sending_neither_repeats_nor_loses_a_payout(validator, chain, commit_reveal, arrives):
    chain.commit_reveal, submit = commit_reveal, chain.submit

    async def crashing(*arguments, **more):
        if arrives:
            await submit(*arguments, **more)
        raise ConnectionResetError

    await validator.run(1.5, POLL)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(chain, "submit", crashing)
        await validator.run(0.5, POLL, restarts=True)
    await validator.run(1, POLL)
    await validator.settle()
    assert validator.payouts() == validator.shares(*([[0], [1], [2]] if arrives else [[0], [1, 2]]))


async def test_a_dropped_reveal_is_sent_again(validator, chain):
    chain.commit_reveal = True
    await validator.run(2, POLL)
    chain.version_key = 1
    await validator.run(1, POLL)
    await validator.settle()
    assert validator.says("has dropped the weights of 2 miners") == 1
    assert validator.payouts() == validator.shares([0], [1, 2])


async def test_a_uid_that_changes_hands_before_the_reveal_repeats_no_payout(validator, chain):
    chain.commit_reveal = True
    await validator.run(1, POLL)
    await validator.run(0.9)
    chain.deregister(validator.miners[1])
    await validator.settle()
    assert len(validator.payouts()) == 1


@BOTH_MODES
async def test_a_round_that_ends_after_its_payout_corrects_it(validator, chain, commit_reveal):
    chain.commit_reveal = commit_reveal
    await validator.run(1, POLL)
    earlier = validator.ranking.period
    await validator.run(0.6)
    validator.round(1, 1, 5000, period=earlier)
    await validator.settle()
    assert validator.payouts() == validator.shares()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rules", "cause"),
    [
        ({"weights_rate_limit": 360}, "its weights_rate_limit is 360 blocks"),
        ({"commit_reveal": True, "reveal_epochs": 2}, "it reveals weights after 2 epochs"),
    ],
)
async def test_where_weights_cannot_change_in_each_epoch_all_stand_equally_long(validator, chain, rules, cause):
    vars(chain).update(rules)
    await validator.run(4, POLL)
    await validator.settle()
    assert validator.payouts() == validator.shares([0, 1], [0, 1], [2, 3], [2, 3])
    assert validator.says(cause) == validator.says("each payout covers 2 epochs") == 1


async def test_a_subnet_that_demands_more_weights_than_there_are_miners_still_pays(validator, chain):
    chain.fewest_weights = 4
    await validator.run(1, POLL)
    await validator.settle()
    (paid,) = validator.payouts()
    assert [{key: paid[key] for key in validator.miners[:2]}] == validator.shares()


async def test_a_new_run_leaves_the_payout_of_the_last_one_its_epoch_and_then_clears_it(validator, subnet, signers):
    await subnet.set_weights(signers[0], {4: 1.0})
    await validator.run(3)
    assert validator.payouts() == [{signers[4].hotkey: 1.0}]


async def test_polls_that_are_too_rare_for_the_epochs_are_named(validator, subnet):
    subnet.config = replace(subnet.config, poll_seconds=3000.0)
    await validator.run(0.25)
    assert validator.says("set --chain.poll_seconds 1080") == 1


@pytest.mark.parametrize(("max_weight", "fewest", "times"), [(0.5, 4, 1), (0.5, 1, 0), (1.0, 4, 0)])
async def test_rules_that_would_pay_idle_hotkeys_are_named(validator, chain, max_weight, fewest, times):
    chain.max_weight = max_weight
    chain.fewest_weights = fewest
    await validator.poll()
    await validator.poll()
    assert validator.says("have earned nothing") == times


@pytest.mark.parametrize("consensus", ["Yuma", "Null"])
async def test_ctrl_c_leaves_at_once_and_says_what_is_left(validator, chain, consensus):
    chain.consensus = consensus
    await validator.run(1, POLL)
    stop = Stop()
    stop.set()
    await validator.pay.finish(stop, is_over=True)
    assert "the same command pays the unpaid credit" in validator.said[-1]
    assert ("never expire" in validator.said[-1]) == (consensus == "Null")


async def test_a_payout_that_release_ed2887e_has_committed_is_paid_once(validator, chain):
    chain.commit_reveal = True
    await validator.run(1.6, POLL)  # as far as the release had come when it stored the entry
    validator.ledger.set_meta({"payout": RELEASED_ENTRY})
    validator.restart()
    await validator.run(0.4, POLL)
    assert len(chain.commits) == 1
    await validator.settle()
    assert validator.payouts() == validator.shares()


def test_a_damaged_entry_is_not_taken_for_a_new_run(validator):
    validator.ledger.set_meta({"payout": "{"})
    with pytest.raises(RunDirectoryError, match="last payout is damaged"):
        validator.restart()


@pytest.mark.slow
@pytest.mark.parametrize("was_open", [False, True])
async def test_a_check_that_a_late_round_or_a_crash_opens_or_ends_neither_repeats_nor_loses_pay(validator, was_open):
    first, second = validator.miners[:2]

    def passed():
        drawn_in = doubts_in(validator.ranking.table).open_checks[first]
        return {"openings": (Opening(first, drawn_in, "uploaded", cosine=1.0),)}

    await validator.poll()
    validator.round(1000, 1000, draws=draws(first) if was_open else ())
    await validator.run(1.4)
    before_payout = validator.ranking.period
    await validator.run(0.6)
    validator.restart()
    validator.round(1000, 1000, period=before_payout, **(passed() if was_open else {"draws": draws(first)}))
    validator.round(1000, 1000, **({} if was_open else passed()))
    credit = {line.hotkey: line.credit for line in ranks(validator.ranking.table)}
    assert validator.paid()[first] == pytest.approx(0 if was_open else 0.5, abs=1e-3)
    assert credit == {first: 3000 if was_open else 2000, second: 2000}
