"""A round, for a leader and for its followers: `train_round`, `take_step` and `JudgedRound` show all steps in order.

The leader orders the work and decides on the step (`leader_role`); a follower fetches both, and checks them
(`followers.follower_round`). Everything else is the same for both. Followers get the rounds through a `RoundListener`.

`train_round` leaves the weights as they are, so it may be cancelled at any await; the other two must not be.
`JudgedRound` runs while the miners already compute the next round. Blocking work runs in threads (`RoundState.work`).

Who could hurt the model, and where that is stopped: `step.admission` lists the checks of each contribution,
`aggregation.default` the defences against valid ones, and `followers.replay` the checks of a leader.
"""

from functools import partial

from msgspec.structs import replace

from fedgpt2.event_loop import off_loop
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.validator.audit.round_seed import RoundSeed
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.leader_role import Leading
from fedgpt2.validator.mode import Judged, PendingRound, evaluate_round
from fedgpt2.validator.plan.schedule import Position, evaluation_tokens
from fedgpt2.validator.round_audit import measure_round
from fedgpt2.validator.round_commit import note_chores
from fedgpt2.validator.round_orders import prepare_round
from fedgpt2.validator.round_roles import Role
from fedgpt2.validator.round_state import Aggregated, Decided, RoundState, Stepped, admitted_in
from fedgpt2.validator.step.update import aggregate
from fedgpt2.validator.trust import trust_of


async def lead_round(
    ctx: RunContext, now: RoundState, judged: Judged | None = None, *, everyone: bool = False
) -> tuple[Leading, Decided]:
    """Select the miners, plan and write their orders, and run `train_round` as the leader. Raises a SetupError.

    `judged`: the rest of the round before, which may still be running.
    `everyone`: the last attempt at this round has failed, so no miner is suspended or left out.
    """
    prepared = await prepare_round(ctx, now, everyone=everyone)
    role = Leading(ctx, now, prepared, judged)
    return role, await train_round(ctx, role)


async def train_round(ctx: RunContext, role: Role) -> Decided:
    """Collect, admit and aggregate the contributions, and choose the step. Raises the errors of the `role`."""
    now = role.now

    # send the orders, and collect the answers until the quorum or the time limit
    received = await role.collect()
    await now.work("admit", ctx.listener.received, received)

    # check each contribution; all random draws of the round follow from the admitted ones, so nobody knew them before
    results = await role.admit(received)
    admitted = admitted_in(results)
    seed = RoundSeed(ctx.directory.key, now.number, tuple(each.digest for each in admitted))
    position = Position(now.number, ctx.workload.tokens, sum(each.issued.tokens for each in admitted))

    # weigh them by this validator's own audits, and tolerate f hostile miners
    trust = trust_of(ctx.config, ctx.ranking.table, [each.issued.miner for each in admitted])
    rule = ctx.config.aggregation.rule
    optimizer = ctx.config.optimizer.name
    weigh = partial(aggregate, rule, out=role.aggregate, corpus=ctx.corpus, trust=trust, optimizer=optimizer)
    combined = await now.work("aggregate", weigh, role.terms(results), admitted, ctx.training.history, seed)

    # the loss gate, if drawn: lower the rate until the step raises the loss on secret text little or not at all
    decided = await role.choose_step(Aggregated(results, seed, position, combined, ctx.ranking.period))
    await ctx.listener.before_step()
    return decided


async def take_step(ctx: RunContext, role: Role, decided: Decided) -> Stepped:
    """Take the optimizer step that `train_round` has `decided` on, if any. The next round may begin after this."""
    await role.now.work("step", ctx.training.keep_start)  # the audits need the weights that the miners had
    stepped = await role.take_step(decided)
    ctx.training.remember(decided.aggregated.combined.history)
    ctx.known.note(stepped.record)  # the next round needs the miners' conduct and times for its roster and its plan
    evaluated = evaluation_tokens(ctx.config, len(ctx.report)) if ctx.is_evaluated(stepped.position) else 0
    note_chores(ctx.workload, decided.checks, evaluated)
    return stepped


class JudgedRound(PendingRound):
    """The rest of a round: publish it, audit the miners, evaluate and save the weights, rank, and send receipts."""

    overlaps = True

    def __init__(self, ctx: RunContext, role: Role, stepped: Stepped) -> None:
        super().__init__(ctx, role.now, stepped.record)
        self.position = stepped.position
        self._role = role
        self._stepped = stepped

    async def audit(self) -> RoundRecord:
        """Audit the answers, and recompute the local steps of earlier rounds whose states have arrived."""
        ctx = self.ctx
        # followers get the round first: should this validator fail during its audits, they need not repeat it
        self._delivered = ctx.directory.outbox.delivered()
        self._published = await ctx.listener.publish(self._stepped, self._delivered)
        measure = partial(measure_round, ctx.config, ctx.ranking.table, ctx.training, ctx.corpus, ctx.checker)
        evidence = await self.now.work("rank", measure, self._stepped.decided)
        return replace(self.record, evidence=evidence)

    async def conclude(self, record: RoundRecord) -> RoundRecord:
        """Add what only the role knows."""
        record = await self._role.conclude(self._stepped.decided, record)
        self.must_save = self._role.must_save
        return record

    async def commit(self, record: RoundRecord, checkpoint: str | None) -> RoundRecord:
        """Rank the miners, commit the round, and send its receipts."""
        ctx = self.ctx
        signed, settled = self._role.stated or (self._published, self._delivered)
        record, receipts = await off_loop(ctx.recorder.commit, record, signed, checkpoint, settled)
        ctx.directory.outbox.forget(self._delivered)
        ctx.listener.committed(self.now.number, partial(self._role.deliver, receipts))
        return record


async def judge_round(ctx: RunContext, role: Role, stepped: Stepped) -> RoundRecord:
    """Do the rest of a round at once, as a follower does, whose rounds come from its leader."""
    pending = JudgedRound(ctx, role, stepped)
    return await pending.commit(*await pending.secure(partial(evaluate_round, ctx)))
