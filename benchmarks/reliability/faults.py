"""Run `chaos` with 16 paced miners and a follower for 30 minutes; print its faults and report as one object.

    .venv/bin/python -m benchmarks.reliability.faults [FLAGS OF benchmarks.chaos]

It needs etcd, about 40 minutes and less than one core. CONTRIBUTING.md says what is emulated. The exit code is that
of `chaos`.
"""

import json
import subprocess
import sys

from benchmarks.bench.report import commit, hardware

_FLAGS = ("--miners", "16", "--minutes", "30", "--followers", "1", "--pace", "3")


def main() -> int:
    """Run, print."""
    flags, events = [*_FLAGS, *sys.argv[1:]], []
    source = {"bench": "faults", "commit": commit(), "hardware": hardware(), "flags": " ".join(flags)}
    command = [sys.executable, "-m", "benchmarks.chaos", *flags, "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as program:
        for line in program.stdout or ():
            print(line, end="", file=sys.stderr, flush=True)
            events.append(json.loads(line))
    if not events or events[-1]["event"] != "report":
        return program.returncode or 1
    faults = [event for event in events if event["event"] == "fault"]
    deaths = sum(fault["fault"] == "death for good" for fault in faults)
    schedule = [
        f"{each['second']:.0f} s {each['member']}: {each['fault']} for {each['seconds']:.1f} s" for each in faults
    ]
    print(json.dumps({**source, **events[-1], "deaths": deaths, "schedule": schedule}, indent=2))
    return program.returncode


if __name__ == "__main__":
    sys.exit(main())
