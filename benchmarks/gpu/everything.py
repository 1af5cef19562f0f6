"""Measure all that we aim at on a GPU, one part after the other, and write one page: `make results`.

    python -m benchmarks.gpu.everything [--only PART ...] [--out FOLDER] [--text FILE]

tests      `make test-gpu`
alone      `train` beside its rivals, in all rows of `benchmarks.gpu`
founding   a validator and a miner beside `train`
site       a protected site beside an unprotected one and Opacus
race       two machines on home links beside one, torchft and DDP; this needs Linux, root and the hub

A part that fails does not stop the others. The same `--out` goes on with the parts that have no result yet. The exit
code is 1 if a part has failed or a target is missed.
"""

import json
import shlex
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from benchmarks import ROOT
from benchmarks.bench.report import commit
from benchmarks.gpu.bench import Bench, bench_parser
from benchmarks.gpu.rows import ROWS

_PARTS = ("tests", "alone", "founding", "site", "race")
_TINY_TEXT = 200_000  # tokens


def command_of(part: str, bench: Bench, *, is_tiny: bool, text: Path | None) -> list[str]:
    """Return the command of a part. For the race, this first writes a text, unless there is one."""
    module = [sys.executable, "-m"]
    common = ["--work", str(bench.work), "--out", str(bench.out), *["--tiny"] * is_tiny]
    if part == "tests":
        return ["make", "test-gpu"]
    if part == "alone":
        return [*module, "benchmarks.gpu", *(["lora-135m", "pretrain"] if is_tiny else ROWS), *common]
    if part == "founding":
        return [*module, "benchmarks.gpu.founding", *["--seconds", "3"] * is_tiny, *common]
    if part == "site":
        return [*module, "benchmarks.gpu.protected", *common]
    job, minutes, power_rank = ("nano", "1", 0) if is_tiny else ("small", "5", 4)  # the emulator lacks PowerSGD
    contestants = ["ours:2", "rival:2", f"rival:2,rival=ddp,power_rank={power_rank}"]
    files = ["--text", str(text or _sources_as_text(bench, is_tiny=is_tiny)), "--folder", str(bench.work / "race")]
    return [*module, "benchmarks.race", "run", job, *contestants, "--gpu", "--minutes", minutes, *files]


def _sources_as_text(bench: Bench, *, is_tiny: bool) -> Path:
    row = replace(ROWS["pretrain"], tokens=_TINY_TEXT) if is_tiny else ROWS["pretrain"]
    bench.inputs.make([row])
    text = bench.work / "sources.txt"
    with (bench.inputs.data(row) / "train.jsonl").open() as lines, text.open("w", encoding="utf-8") as file:
        file.writelines(json.loads(line)["text"] + "\n\n" for line in lines)
    return text


def run_part(part: str, command: Sequence[str]) -> tuple[str, bool]:
    """Run a command, and show what it prints. Return its section of the page, and whether it has a result."""
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
        lines = []
        for line in process.stdout or ():
            print(line, end="", file=sys.stderr, flush=True)
            lines.append(line)
    _, heading, tables = f"\n{''.join(lines)}".partition("\n## ")
    if tables:  # a missed target has an exit code too
        return (heading + tables).strip(), "has failed" not in tables
    if process.returncode:
        return f"## {part}\n\n- `{shlex.join(command)}` has failed, with the code {process.returncode}", False
    return f"## {part}\n\n- holds: `{shlex.join(command)}` passes", True


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the parts that have no result, and print the page."""
    parser = bench_parser(__doc__)
    parser.add_argument("--only", nargs="+", choices=_PARTS, default=_PARTS, metavar="PART")
    parser.add_argument("--text", type=Path, help="for the race, in place of the installed Python sources")
    given = parser.parse_args(arguments)
    bench = Bench.of(given)
    bench.say(f"after a stop, go on with --out {bench.out}")
    sections = [f"# {bench.results.card}, at commit {commit()}"]
    for part in given.only:
        kept = bench.out / f"{part}.md"
        if kept.exists():
            sections.append(kept.read_text())
            continue
        text = given.text and given.text.resolve()
        section, has_result = run_part(part, command_of(part, bench, is_tiny=given.tiny, text=text))
        sections.append(section)
        if has_result:
            kept.write_text(section)
    page = "\n\n".join(sections) + "\n"
    (bench.out / "page.md").write_text(page)
    print(page, end="")
    return int("MISSED" in page or "has failed" in page)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit("stopped")
