"""`fedgpt2 conformance`: three miners pass, and each of ten planted faults is found."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from fedgpt2.cli.main import main
from fedgpt2.config import PRESETS

ROOT = Path(__file__).parents[1]
ASSETS = ROOT / "src" / "fedgpt2" / "data" / "assets"
FAULTY = Path(__file__).with_name("faulty_miner.py")

TEXT = "Tokens of the text"
EVERY_TENSOR = {f"Gradient of {name}" for name in PRESETS["tiny"].schema()}
FAULTS = {  # the rules that each fault breaks
    "flipped_sign": EVERY_TENSOR,
    "sum_instead_of_mean": EVERY_TENSOR,
    "transposed_tensor": {"Gradient of h.0.attn.c_proj.weight"},
    "window_off_by_one": {TEXT, *EVERY_TENSOR},
    "wrong_white_space": {TEXT, *EVERY_TENSOR},
    "late_reply": {"An order whose weights never arrive"},
    "wrong_precedence": {"A repeated window, and no known codec for the gradient"},
    "stale_nonce_accepted": {"A request 11 s old", "A request 3 s ahead", "11 s old, and a wrong signature"},
    "lost_receipt": {
        "A receipt after the next order",
        "The same receipt with a new signature",
        "A receipt for an order that the miner does not have",
    },
    "body_without_range": {
        "The rest of a gradient after a broken connection",
        "The rest of a complete gradient",
    },
}

Failures = Callable[[Sequence[object]], set[str]]


@contextmanager
def listening(command: Sequence[object], folder: Path) -> Iterator[str]:
    """Run a miner; yields its port."""
    words = [str(word) for word in command]
    environment = {**os.environ, "HOME": str(folder), "OPENBLAS_NUM_THREADS": "1"}
    with subprocess.Popen(words, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            found = None
            while found is None:
                line = process.stdout.readline()
                assert line, f"{words} has ended"
                found = re.search(r"listening on 127\.0\.0\.1:(\d+)", line)
            yield found[1]
        finally:
            process.terminate()


@pytest.fixture
def failures(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Failures:
    """Check a miner; returns the rules that it breaks."""

    def check(command: Sequence[object]) -> set[str]:
        with listening(command, tmp_path) as port:
            code = main(["conformance", "--axon", port, "--wallet.path", str(tmp_path / "wallets"), "--json"])
        result = json.loads(capsys.readouterr().out)
        broken = {check["rule"] for check in result["checks"] if not check["passed"]}
        failed = any(check["required"] for check in result["checks"] if not check["passed"])
        assert (code, result["passed"]) == (1 if failed else 0, not failed)
        assert failed == bool(broken)  # each planted fault breaks a required rule
        assert len(result["checks"]) > 100
        return broken

    return check


def test_the_miner_of_the_package_passes(failures: Failures) -> None:
    flags = ["--device", "cpu", "--data.source", "sample", "--axon.port", "0", "--run.threads", "1"]
    assert failures([sys.executable, "-m", "fedgpt2", "miner", *flags]) == set()


def test_the_numpy_miner_passes(failures: Failures) -> None:
    assert failures([sys.executable, ROOT / "examples" / "numpy_miner.py", "--port", "0", "--assets", ASSETS]) == set()


def test_the_javascript_miner_passes(failures: Failures, javascript: Path) -> None:
    assert failures(["node", javascript / "miner.js", "--port", "0", "--assets", ASSETS]) == set()


@pytest.mark.parametrize("name", ["miner", "requests"])
def test_the_javascript_miner_computes_the_golden_tokens(javascript: Path, name: str) -> None:
    """Also for white space that the embedded text does not have."""
    expected = json.loads((ROOT / "tests" / "golden" / f"{name}.json").read_text(encoding="utf-8"))["tokens"]
    code = """
        import { Text } from "./text.js";
        const [assets, texts] = process.argv.slice(1);
        const { tokenizer } = new Text(assets);
        console.log(JSON.stringify(JSON.parse(texts).map((text) => [text, tokenizer.encode(text)])));
    """
    command = ["node", "--input-type=module", "--eval", code, str(ASSETS), json.dumps([text for text, _ in expected])]
    done = subprocess.run(command, cwd=javascript, stdout=subprocess.PIPE, text=True, check=True)
    assert json.loads(done.stdout) == expected


@pytest.mark.parametrize("fault", FAULTS)
def test_a_planted_fault_is_found(failures: Failures, fault: str) -> None:
    assert failures([sys.executable, FAULTY, fault, ASSETS, "journal.json"]) == FAULTS[fault]
