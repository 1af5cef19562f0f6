"""Friends read of audits, pay and aggregation only when something is wrong; strangers and programs always do."""

import json
import re
from dataclasses import replace

import pytest
from msgspec import structs

from fedgpt2.api.train import programs_of
from fedgpt2.cli.parsing import parse
from fedgpt2.config import TrainConfig, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.protocol.pay import NOT_AUDITED
from fedgpt2.protocol.round_record import PhaseSeconds, Work
from fedgpt2.reporting.dashboard.live_run import LiveRun
from fedgpt2.reporting.observe.among_friends import is_among_friends, was_among_friends
from fedgpt2.reporting.observe.console import Live
from fedgpt2.reporting.observe.json_lines import JsonLines
from fedgpt2.reporting.observe.lines import Lines
from fedgpt2.reporting.observe.miner_concerns import concerns
from fedgpt2.reporting.observe.miner_display import MinerDisplay
from fedgpt2.reporting.observe.miner_lines import friendly_line, news_line
from fedgpt2.reporting.observe.observer import Both, RunStart
from fedgpt2.run.ledger.receipts import receipts_of
from fedgpt2.run.ledger.stored_end import RunEnd
from fedgpt2.validator.news import personal_news
from fedgpt2.validator.notices.rounds import Watch
from fedgpt2.validator.ranking.table import Table
from tests.reporting.observe.test_screens import NEWS, row_of, shown, terminal
from tests.support.records import miner_record, round_record

TERMS = re.compile(r"admitted|aggregat|audit|backdoor|pay|probation|rank|rating|verified")
FULL = Work(tokens=1024, verified=1.0, low=1.0, high=1.0, paid=1.0, total=1024)
HOST = miner_record("host", work=structs.replace(FULL, total=3072), weight=0.5, rank=1)
ADA = miner_record("ada", work=FULL, weight=0.5, rank=2)
CAUGHT = structs.replace(ADA, work=structs.replace(FULL, paid=0.5, shortfall="failed checks have cost 512"))


def with_ada(ada, number=1, status=MinerStatus.ON_PROBATION, **changes):
    return round_record(number, [HOST, ada], roster={ada.hotkey: status}, **changes)


def begun(observer, *, among_friends=True):
    observer.started(RunStart(tokens=100_000, among_friends=among_friends))
    observer.named(HOST.hotkey, "host")
    observer.named(ADA.hotkey, "Ada")
    return observer


@pytest.mark.parametrize(
    ("program", "flags", "expected"),
    [
        (TrainConfig, "", True),
        (TrainConfig, "--direct off", True),
        (TrainConfig, "--ranking.proof exact", False),
        (TrainConfig, "--chain.netuid 1 --chain.network test --ranking.proof cheap", False),
        (ValidatorConfig, "--axons 8091", False),
        (ValidatorConfig, "--axons 8091 8092 --axons.own 8091", False),
        (ValidatorConfig, "--validator.invite --validator.port 8089 --ranking.proof cheap", False),
    ],
)
def test_only_a_host_that_trusts_its_miners_is_among_friends(tmp_path, program, flags, expected):
    config = parse(program(), [*flags.split(), "--run.dir", str(tmp_path)], prog="test")
    config = resolve(programs_of(config, ["cpu"])[0] if program is TrainConfig else config)
    stored = {name: vars(getattr(config, name)) for name in ("axons", "ranking", "chain")}
    assert is_among_friends(config) == was_among_friends(stored) == expected


@pytest.mark.parametrize(
    ("record", "words"),
    [
        (with_ada(ADA), None),
        (with_ada(structs.replace(ADA, work=structs.replace(FULL, paid=0.0), unpaid=NOT_AUDITED)), None),
        (with_ada(miner_record("ada", status="failed", reason="late")), None),
        (with_ada(structs.replace(ADA, weight=0.0, detail="an outlier"), applied=False), None),
        (with_ada(structs.replace(ADA, weight=0.0, detail="an outlier")), "an outlier"),
        (with_ada(CAUGHT), "failed checks have cost 512 tokens"),
        (with_ada(miner_record("ada", reason="non_finite")), "NaN"),
        (with_ada(ADA, status=MinerStatus.DISTRUSTED), "audits"),
    ],
)
def test_what_is_a_concern(record, words):
    found = concerns(record)
    assert list(found) == (["ada"] if words else [])
    assert not words or words in found["ada"]


@pytest.mark.parametrize("among_friends", [True, False])
def test_a_host_sees_who_helps_and_a_validator_the_audits(among_friends):
    lines = []
    live = Live(terminal())
    both = begun(Both(live, Lines(lines.append)), among_friends=among_friends)
    both.round_done(with_ada(ADA, val_loss=4.25, seconds=PhaseSeconds(total=2, rank=1, rank_wait=0.5)))
    assert "left" in shown(live)
    both.finished(RunEnd(verified_tokens={HOST.hotkey: 3072, ADA.hotkey: 1024}))
    assert "left" not in shown(live)
    for text in (shown(live), "\n".join(lines)):
        assert bool(TERMS.search(text)) != among_friends
        assert all(part in text for part in ("4.250", "tokens/s", "Ada", "1,024"))
    assert ("25%" in row_of("Ada", live)) == among_friends


async def test_a_failed_check_reaches_the_host_until_it_is_over():
    lines = []
    live = Live(terminal())
    page = LiveRun()
    both = begun(Both(Both(live, page), Lines(lines.append)))
    for number in (1, 2):
        both.round_done(with_ada(CAUGHT, number))
    assert re.search(r"Ada.*failed checks", shown(live))
    assert "verified" in shown(live)
    assert sum("failed checks" in line for line in lines) == 1
    assert "failed checks" in page.history.miners["ada"].concern

    both.round_done(with_ada(ADA, 3))
    assert not TERMS.search(shown(live))
    assert page.history.miners["ada"].concern is None


@pytest.mark.parametrize("among_friends", [True, False])
async def test_explanations_are_for_strangers_and_programs(among_friends):
    lines = []
    objects = []
    live = Live(terminal())
    page = LiveRun()
    both = Both(Both(live, page), Both(Lines(lines.append), JsonLines(objects.append)))
    both.explain("--device cpu also sets more")
    both.notice("the disk is nearly full")
    config = ValidatorConfig()
    config = resolve(replace(config, model=replace(config.model, preset='nano+lora{"rank":4}')))
    Watch(config, begun(both, among_friends=among_friends)).round_done(with_ada(ADA, rule="clipped_mean"))

    screens = [shown(live), " ".join(json.loads(page.data())["notices"])]
    for word in ("backdoors", "clipped_mean"):
        assert [word in text for text in (*screens, " ".join(lines))] == [not among_friends] * 3
        assert any(word in each.get("text", "") for each in map(json.loads, objects))
    for text in screens:
        assert ("also sets" in text) != among_friends
        assert "disk" in text


@pytest.mark.parametrize(("ada", "is_told"), [(ADA, False), (CAUGHT, True)])
def test_a_friend_hears_of_checks_only_if_one_has_failed(ada, is_told):
    (news,) = personal_news([ada.hotkey], structs.replace(NEWS, among_friends=True), Table(), [with_ada(ada)])
    news = structs.replace(news, verified_tokens=1024, place=2, miners=2)
    display = MinerDisplay(terminal())
    display.news(news)
    for text in (shown(display), news_line(news)):
        assert "1,024 tokens" in text
        assert ("check" in text) == is_told
        assert not TERMS.search(text)
    assert "verified tokens, place 2" in news_line(structs.replace(news, among_friends=False))


@pytest.mark.parametrize(
    ("record", "words"),
    [
        (with_ada(ADA), "1,024 tokens"),
        (with_ada(structs.replace(ADA, weight=0.0), applied=False), "no step"),
        (with_ada(miner_record("ada", status="failed", reason="late", unpaid="nothing")), "deadline"),
        (with_ada(structs.replace(ADA, weight=0.0)), None),
        (with_ada(miner_record("ada", reason="non_finite")), None),
    ],
)
def test_a_receipt_has_a_friendly_line_unless_the_work_was_refused_or_left_out(record, words):
    _, receipt = receipts_of(record, "0" * 64, "v", "0" * 64)
    line = friendly_line(receipt)
    assert words in line if words else not line
    assert not TERMS.search(line)
