"""`train`, `join`, `evaluate` and `sample` load nothing of simulations, attacks, followers or the chain."""

import shlex
import sys
from contextlib import ExitStack

import pytest

from fedgpt2.system.free_ports import free_ports
from tests.federation.program import MAIN, SRC, Spawned
from tests.support.waiting import TIMEOUT

UNNEEDED = (
    "fedgpt2.tools.simulate",
    "fedgpt2.validator.followers",
    "fedgpt2.network.chain",
)

# Runs each argument as a command, and then writes the names of the loaded modules to the file COMMAND.modules.
SCRIPT = """
import pathlib, shlex, sys
from fedgpt2.cli.main import main
for words in map(shlex.split, sys.argv[1:]):
    if code := main(words):
        sys.exit(code)
    pathlib.Path(f"{words[0]}.modules").write_text(" ".join(sys.modules))
"""


class Commands(Spawned):
    """Commands in one new interpreter, which imports torch once. A forked one would inherit other modules."""

    def command(self):
        return [sys.executable, "-c", SCRIPT, *self.argv]


@pytest.mark.slow
@pytest.mark.federation
def test_the_commands_of_a_run_with_a_friend_load_only_what_they_need(tmp_path, words):
    text = shlex.quote(str(words))
    (port,) = free_ports(1)
    train = f"train --device cpu --data.source {text} --data.share --model.preset 1x1x4x16 --optimizer.batch 64"
    train += f" --run.threads 1 --run.eval_windows 2 --validator.host 127.0.0.1 --validator.port {port}"
    train += f" --validator.address 127.0.0.1:{port} --round.min_miners 2 --rounds 2"
    evaluate = f"evaluate --device cpu --data.source {text} --windows 2"
    sample = "sample --device cpu --prompt The --tokens 2"

    with ExitStack() as stack:

        def start(name, *lines):
            program = Commands(name, lines, tmp_path / name, {"PYTHONPATH": str(SRC)}, MAIN)
            stack.callback(program.kill)
            return program

        host = start("host", train, evaluate, sample)
        join = host.wait_for("joins with").partition("fedgpt2 ")[2]
        friend = start("friend", f"{join} --device cpu --run.threads 1")
        for program in (host, friend):
            assert program.exit_code(TIMEOUT) == 0, program.told()

    loaded = {file.stem: file.read_text().split() for file in tmp_path.glob("*/*.modules")}
    assert loaded.keys() == {"train", "join", "evaluate", "sample"}
    for command, modules in loaded.items():
        assert f"fedgpt2.cli.{command}" in modules
        assert [name for name in modules if name.startswith(UNNEEDED)] == [], command
