"""Give random bytes to all that reads bytes of others: python -m tests_integration.fuzz [--seconds 300] [PARSER ...]

The fuzzer is atheris (`requirements-integration.txt`). It varies its inputs until they run further lines. Each
parser runs in a process of its own. Inputs that run new lines are added to `tests/hostile/corpus/`, and so is one that
causes a fault: an error that is no refusal, a crash, more than 10 s, or more memory than the limit. The ordinary tests
repeat all of them. Exits 1 after a fault.
"""

import argparse
import re
import subprocess
import sys
import tempfile
from importlib import import_module
from pathlib import Path

ROOT = Path(__file__).parents[1]
CORPUS = ROOT / "tests" / "hostile" / "corpus"
# A row group may have 512 MiB of text. Atheris never frees the results of comparisons with arrays, of which the parsers
# of logs make many. The others may take 512 MB.
MEMORY_MB = dict.fromkeys(("parquet", "logs", "steps"), 2048)
FLAGS = ("-timeout=10", "-max_len=4096", "-print_final_stats=1", "-use_counters=0", "-len_control=0")


def main() -> int:
    """Fuzz each parser for some time, and print the number of its executions."""
    from tests.hostile.parsers import PARSERS

    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("parsers", nargs="*", metavar="PARSER", help=f"by default all: {', '.join(PARSERS)}")
    arguments.add_argument("--seconds", type=int, default=300, help="time for each parser")
    given, faults = arguments.parse_args(), 0
    for name in given.parsers or PARSERS:
        corpus = CORPUS / name
        corpus.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory() as found:
            output = run(name, f"-max_total_time={given.seconds}", f"-artifact_prefix={corpus}/", found, str(corpus))
            run(name, "-merge=1", str(corpus), found)
        executions = re.search(r"number_of_executed_units: (\d+)", output)
        failed = "SUMMARY" in output or executions is None
        faults += failed
        sys.stdout.write(f"{name}: {executions[1] if executions else 0} executions{', a fault' * failed}\n")
        sys.stdout.write(output[-3000:] if failed else "")
        sys.stdout.flush()
    return 1 if faults else 0


def run(name: str, *flags: str) -> str:
    """Run the fuzzer in a child process; returns its output."""
    command = [*child(name), *FLAGS, f"-rss_limit_mb={MEMORY_MB.get(name, 512)}", *flags]
    return subprocess.run(command, cwd=ROOT, stdout=-1, stderr=subprocess.STDOUT, text=True, check=False).stdout


def child(name: str) -> list[str]:
    """The command for `fuzz`."""
    return [sys.executable, "-m", "tests_integration.fuzz", f"--child={name}"]


def fuzz(name: str, flags: list[str]) -> None:
    """Fuzz one parser until the time is over; ends the process."""
    import atheris

    with atheris.instrument_imports(include=["fedgpt2"]):
        parsers = import_module("tests.hostile.parsers")
    with parsers.opened(name) as parse:
        atheris.Setup([" ".join(child(name)), *flags], parse)  # with -merge, it runs the first of these as a command
        atheris.Fuzz()


if __name__ == "__main__":
    if len(sys.argv) > 1 and sys.argv[1].startswith("--child="):
        fuzz(sys.argv[1].partition("=")[2], sys.argv[2:])
    sys.exit(main())
