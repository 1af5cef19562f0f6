"""Real miners in the test world that follow a `Strategy`. They know all that the validator's records say of them."""

import asyncio
import threading
from collections.abc import Sequence
from functools import partial
from typing import Any
from unittest import mock

import numpy as np
from tests.world.clock import spend
from tests.world.machines import Machine, World, present_machine
from tests.world.subnet import WorldSubnet
from torch import Tensor

from benchmarks.attacks.shortcuts import HONEST, SHORTCUTS, Cheat
from benchmarks.attacks.strategies import Situation, Strategy
from fedgpt2.batch import Batch, BatchLike
from fedgpt2.errors import Reason, Refused
from fedgpt2.miner.kept_states import KeptStates
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.network import Network
from fedgpt2.model.tokenizer.interface import Tokens
from fedgpt2.protocol.digests import blob_digest
from fedgpt2.protocol.messages import Info
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.gradient.strategy import Result
from fedgpt2.training.gradient.work_log_writer import LogWriter
from fedgpt2.validator.ranking.table import Table, advance
from fedgpt2.validator.ranking.verified.account import Account

_USUAL_SIZE = 8  # `Strategy.honest_size` of a miner with the usual speed
_LOOK_SECONDS = 1.0


class Player:
    """A miner with one hotkey at a time. It is the gradient strategy of its own program."""

    def __init__(
        self, name: str, proof: str, strategy: Strategy, subnet: WorldSubnet, speed: float, flags: dict[str, Any]
    ) -> None:
        """Get ready to `play`.

        `name`: of its machines.
        `proof`: as in `detection`.
        `strategy`: what it does.
        `subnet`: on which it registers its keys.
        `speed`: tokens a second, for orders of the usual size.
        `flags`: of `fedgpt2 miner`.
        """
        self.name = name
        self.proof = proof
        self.strategy = strategy
        self.machine: Machine | None = None
        self.hotkeys: list[str] = []
        self.computed = 0.0  # tokens
        self.bad_states: set[str] = set()  # of the steps with the shortcut
        self._subnet = subnet
        self._speed = speed
        self._flags = flags | {"gradient.log": "off" if proof == "unlogged" else "on"}
        self._rng = np.random.default_rng([*name.encode()])
        self._exact = Exact(8, "fp32")
        self._is_cheating = False  # in this round
        self._takes_shortcut: bool | None = None  # in the step that has begun; None: it is decided for each part
        self._is_doomed = False
        self._kept: dict[str, Tensor] = {}

    def begin_step(self, state: bytes | None) -> None:
        """Decide whether the local step with this `state` takes the shortcut."""
        self._takes_shortcut = state is not None and self._draws_shortcut()
        if state is not None and self._takes_shortcut:
            self.bad_states.add(blob_digest(state))

    def _draws_shortcut(self) -> bool:
        of_steps = self.strategy.of_steps if self.proof in ("gradients", "streaming") else 1.0
        return self._is_cheating and self._rng.random() < of_steps

    def __call__(self, model: Network, windows: BatchLike, *, out: FlatState, stop: threading.Event) -> Result:
        """Compute or fake the gradient of a part. That takes the time of all its tokens, so the speed is a choice."""
        batch = Batch.of(windows)
        own = model.weights
        takes_shortcut = self._draws_shortcut() if self._takes_shortcut is None else self._takes_shortcut
        shortcut = SHORTCUTS[self.strategy.shortcut if takes_shortcut else HONEST]
        timed = 0

        def gradient(weights: Tensor, tokens: Tokens) -> Tensor:
            nonlocal timed
            found = own.empty_like()
            bound = model if weights is own.flat else model.bind(FlatState(own.schema, weights))
            timed += self._exact(bound, tokens, out=found, stop=stop).tokens
            if weights is not own.flat:
                model.bind(own)
            return found.flat

        out.flat.copy_(shortcut.take(Cheat(model.shape, self._rng, gradient, self._kept), own.flat, batch.tokens))
        spend(partial(present_machine().device.use, batch.n_tokens - timed, stop))
        self.computed += shortcut.computing * batch.n_tokens
        return Result(1.0, batch.n_tokens)

    async def play(self, world: World, validator: Machine) -> None:
        """Work, rest and change the key as the strategy says, until the validator's program ends."""
        table = Table()
        machine = self._fresh_key(world)
        while validator.runs:
            for record in validator.records[table.round :]:
                table, _ = advance(table, record)
                drawn = [each.state for each in record.evidence.draws or () if each.hotkey == machine.hotkey]
                self._is_doomed = drawn[0] in self.bad_states if drawn else self._is_doomed
                self._decide(machine, self._situation(table, machine))
            situation = self._situation(table, machine)
            is_needed = situation.account.credit.check is not None and not situation.is_doomed  # for its upload
            if self.strategy.leaves_in(situation) and not is_needed:
                await machine.end()
                machine = self._fresh_key(world)
            elif machine.runs and not (self.strategy.works_in(situation) or is_needed):
                await machine.end()
            elif self.strategy.works_in(situation) and not machine.runs:
                self._subnet.mine(machine, self._flags, strategy=self)
            await asyncio.sleep(_LOOK_SECONDS)

    def _fresh_key(self, world: World) -> Machine:
        self.machine = world.machine(f"{self.name}-{len(self.hotkeys)}", self._speed)
        self.hotkeys.append(self.machine.hotkey)
        self._decide(self.machine, self._situation(Table(), self.machine))
        return self.machine

    def _situation(self, table: Table, machine: Machine) -> Situation:
        account = table.accounts.get(machine.hotkey, Account())
        quarter = min(3, int(4 * (1 - self._subnet.seconds_left / self._subnet.epoch_seconds)))
        return Situation(account, quarter, is_doomed=self._is_doomed and account.credit.check is not None)

    def _decide(self, machine: Machine, situation: Situation) -> None:
        """Decide whether to cheat in the next round, and how fast to answer."""
        strategy = self.strategy
        self._kept.clear()
        self._is_cheating = strategy.may_cheat_in(situation) and self._rng.random() < strategy.often
        size = strategy.cheating_size if self._is_cheating else strategy.honest_size
        machine.device.rate = self._speed * max(size, _USUAL_SIZE / 2) / _USUAL_SIZE  # a slower one gets no orders


def let_miners_cheat(world: World, players: Sequence[Player]) -> None:
    """Let the `players` see their steps begin, refuse uploads, and announce no states if their proof is `cheap`."""
    name_weights = LogWriter.name_weights
    read = KeptStates.read

    def present() -> Player:
        return next(each for each in players if each.machine is present_machine())

    def naming(log: LogWriter, base: str, state: bytes | None, reach: float) -> None:
        present().begin_step(state)
        name_weights(log, base, state, reach)

    def reading(states: KeptStates, digest: str, start: int, length: int) -> bytes:
        player = present()
        if digest in player.bad_states and player.strategy.refuses != "never":
            raise Refused(Reason.UNKNOWN_BLOB if player.strategy.refuses == "at once" else Reason.BUSY, "not now")
        return read(states, digest, start, length)

    def logs_states(info: Info) -> bool:
        return info.writes_log and not any(each.proof == "cheap" and info.hotkey in each.hotkeys for each in players)

    world.patches.enter_context(mock.patch.object(LogWriter, "name_weights", naming))
    world.patches.enter_context(mock.patch.object(KeptStates, "read", reading))
    world.patches.enter_context(mock.patch.object(Info, "logs_states", property(logs_states)))
