"""The live page of a run with 1,000 miners and 2,000 rounds."""

import random
import shutil
import subprocess
import sys
import time
from dataclasses import asdict

import pytest
from tests.support.records import miner_record, round_record

from fedgpt2.config import Model, ValidatorConfig
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.ledger.tables import FORMAT
from fedgpt2.run.run_info import Identity, RunInfo, write_info
from fedgpt2.types import Digest, Hotkey

MINERS, ROUNDS = 1000, 2000
LONG_TASKS = """() => new Promise(resolve => {
  const found = [];
  new PerformanceObserver(list => found.push(...list.getEntries().map(each => each.duration)))
    .observe({type: "longtask"});
  setTimeout(() => resolve(found), 12000);
})"""


def record(number):
    """A round in which every miner is rated, and one in fifty fails."""
    draw = random.Random(number)  # noqa: S311
    miners = []
    for i in range(MINERS):
        good = {
            "rating": 25 + draw.gauss(i / 100, 1),
            "sigma": 1.5,
            "pay": 1 / MINERS,
            "rank": i + 1,
            "weight": 1 / MINERS,
        }
        result = {"reason": "non_finite"} if draw.random() < 0.02 else good
        miners.append(
            miner_record(f"miner-{i:04}", bytes_down=10**6, bytes_up=10**6, sent=0.1, committed=0.4, **result)
        )
    return round_record(
        number, miners, train_loss=5 + 5 / number, val_loss=5 + 5 / number if number % 10 == 0 else None
    )


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """The run directory, written by the ledger itself."""
    folder = tmp_path_factory.mktemp("large")
    began = time.monotonic()
    ledger = Ledger(folder / "ledger.sqlite")
    ledger.create("a" * 64)
    for number in range(1, ROUNDS + 1):
        ledger.commit_round(record(number), sender=Hotkey("validator"))
    ledger.close()
    assert time.monotonic() - began < 600
    info = RunInfo(
        format=FORMAT,
        run_id="a" * 64,
        identity=Identity("small", 1, "fp32", "muon", text="d" * 64),
        seed=1,
        manifest_digest=Digest("b" * 64),
        evaluation_key_sha256="c" * 64,
        settings=asdict(ValidatorConfig()),
        model=Model("small").shape,
        versions={},
    )
    write_info(folder, info)
    yield folder
    shutil.rmtree(folder)  # a gigabyte


@pytest.mark.timeout(1200)
def test_the_page_stays_fast(run, browser, unused_tcp_port):
    address = f"http://127.0.0.1:{unused_tcp_port}/"
    flags = ("--run.dir", str(run), "--dashboard.port", str(unused_tcp_port))
    with subprocess.Popen([sys.executable, "-m", "fedgpt2", "dashboard", *flags], stdout=subprocess.PIPE) as program:
        try:
            assert program.stdout.readline()
            page = browser.new_page(viewport={"width": 1440, "height": 900})
            page.goto(address)
            page.wait_for_selector("tbody tr", timeout=300_000)  # the rounds have been read
            page.reload()
            page.wait_for_selector("tbody tr")
            painted = page.evaluate("performance.getEntriesByName('first-contentful-paint')[0].startTime")
            assert painted < 1000
            ledger = Ledger(run / "ledger.sqlite")
            ledger.commit_round(record(ROUNDS + 1), sender=Hotkey("validator"))
            ledger.close()
            slow = page.evaluate(LONG_TASKS)
            assert page.get_by_text(str(ROUNDS + 1)).first.is_visible()
            assert all(each < 200 for each in slow)
        finally:
            program.terminate()
