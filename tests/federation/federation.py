"""A federation on this machine: wallets, miners, validators, all in one folder, all gone when it is closed."""

import contextlib
import functools
import json
import random
import sqlite3

from fedgpt2.system.free_ports import free_ports
from tests.support.waiting import TIMEOUT

from .program import HERE, MAIN, Forked, wait_until

__all__ = ["Federation", "Gate", "free_port", "write_corpus"]


def free_port():
    """A port nobody listens on just now."""
    return free_ports(1)[0]


def write_corpus(path):
    """600 kB of text: enough for the three pools, little enough to be tokenised in an instant."""
    path.write_text(_random_words())
    return path


@functools.cache
def _random_words():
    draw = random.Random(7)  # noqa: S311
    words = ["".join(draw.choices("etaoinshrdlu", k=draw.randint(2, 9))) for _ in range(3000)]
    lines = (" ".join(draw.choices(words, k=12)) + "." for _ in range(8000))
    return "\n\n".join(lines)


class Gate:
    """Lets a gated miner compute."""

    def __init__(self, path):
        self.path = path
        self.let(0)

    def let(self, calls):
        """Let this many calls through, all in all."""
        written = self.path.with_suffix(".new")
        written.write_text(str(calls))
        written.replace(self.path)

    def open(self):
        """Let every call through."""
        self.let(10**6)

    @property
    def calls(self):
        """Calls that have begun, of all processes together."""
        calls = self.path.with_suffix(".calls")
        return len(calls.read_text()) if calls.exists() else 0

    def wait_for_call(self, number, *programs):
        """Until the `number`-th call has begun; fails at once if one of `programs` has ended."""
        wait_until(lambda: self.calls >= number, f"call {number}", programs)


class Federation:
    """Starts programs with settings that make a round take a fraction of a second."""

    def __init__(self, folder, corpus, wallets=None, preset="tiny"):
        self.folder = folder
        self.preset = preset
        self.wallets = wallets or folder / "wallets"
        self.source = f"text:{corpus}"
        self._programs = []

    def start(self, name, argv, *, kind=Forked, environment=(), program=MAIN):
        """A command, closed with the federation."""
        started = kind(name, argv, self.folder, dict(environment), program)
        self._programs.append(started)
        return started

    def miner(self, name="M1", *flags, port=0, folder=None, run=None, **how):
        """A miner that listens: it has `.port` and `.hotkey`. `run` names its folder, by default after its hotkey."""
        argv = ["miner", "--wallet.name", "miners", "--wallet.hotkey", name, "--axon.port", port, *self.common()]
        argv += ["--gradient.precision", "fp32"]  # `auto` measures: two processes may decide differently
        started = self.start(name, [*argv, "--run.dir", self.folder / (run or name), *flags], **how)
        *_, place, _, hotkey = started.wait_for("listening on").split()
        started.port, started.hotkey = int(place.rpartition(":")[2]), hotkey
        return started

    def gated_miner(self, gate, name="S1", *flags, environment=(), **how):
        """A miner whose gradients wait for `gate`."""
        plugin = ("--gradient.strategy", "plugin", "--gradient.plugin", "gated_plugin:gradient")
        environment = {"GATE": str(gate.path), "PYTHONPATH": str(HERE), **dict(environment)}
        return self.miner(name, *plugin, *flags, environment=environment, **how)

    def validator(self, axons, *flags, rounds=3, run="run", command=("validator",), **how):
        """A validator over `axons` (miners, ports or addresses); its run directory is `run`."""
        named = ["--axons", *(getattr(axon, "port", axon) for axon in axons)] if axons else []
        argv = [*command, "--wallet.name", "validator", *named, "--model.preset", self.preset]
        argv += ["--rounds", rounds, "--run.dir", self.folder / run, "--axons.wait_seconds", TIMEOUT]
        argv += ["--data.windows", 4, "--data.seq_len", 16, "--data.max_slots", 4, "--data.max_pages", 2]
        argv += ["--data.span", 4, "--run.eval_windows", 4, "--run.score_windows", 2, "--checkpoint.every", 1]
        argv += ["--ranking.tokens", 128, "--optimizer.lr", 0.02]  # so low a rate that no step is halved
        argv += self.common()
        return self.start("validator", [*argv, *flags], **how)

    def same_key(self, *runs):
        """Give new runs one secret key. It draws the audits and the text of the loss gate, which decide the steps."""
        for run in runs:
            (self.folder / run).mkdir(parents=True)
            (self.folder / run / "evaluation.key").write_text("ab" * 32)

    def common(self):
        """The flags of every miner and validator."""
        return [
            *("--wallet.path", self.wallets, "--device", "cpu", "--data.source", self.source),
            *("--run.threads", 1),
        ]

    def ledger(self, sql, *values, run="run"):
        """Rows of a query to the ledger."""
        with contextlib.closing(sqlite3.connect(self.folder / run / "ledger.sqlite")) as database:
            return database.execute(sql, values).fetchall()

    def rows(self, run="run"):
        """The complete lines of rounds.jsonl."""
        path = self.folder / run / "rounds.jsonl"
        return [json.loads(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []

    def checkpoint(self, number, run="run"):
        """Folder of the checkpoint after round `number`."""
        return self.folder / run / "checkpoints" / f"round-{number:06d}"

    def close(self):
        """Kill whatever still runs."""
        for program in self._programs:
            program.kill()
