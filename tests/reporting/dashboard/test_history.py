"""What the live page gets of each round."""

import gc
import time

from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.protocol.round_record import PhaseSeconds
from fedgpt2.reporting.dashboard.history import PHASES, History
from fedgpt2.reporting.dashboard.prometheus import exposition
from tests.support.records import miner_record, round_record
from tests.support.site_records import ADA, HOST, TINY, site_round


def test_a_run_on_disk_has_its_sites_with_their_latest_losses():
    history = History()
    history.add(site_round(1, {HOST: 3.25, ADA: 4.5}))
    sites = history.add(site_round(2)).sites
    assert [(site.hotkey, site.loss) for site in sites] == [(HOST, 3.25), (ADA, 4.5), (TINY, None)]
    assert not History().add(round_record(1, [miner_record()])).sites


def test_rows_have_the_latest_result_and_the_totals():
    history = History()
    good = {"rating": 26.0, "sigma": 2.0, "pay": 0.5, "sent": 0.5, "committed": 1.25, "bytes_up": 7}
    history.add(round_record(1, [miner_record("a", **good), miner_record("b", reason="late")], initial_val_loss=11.0))
    update = history.add(round_record(2, [miner_record("a", reason="nan")], val_loss=9.0, sample="the"))
    first, second = history.rounds
    assert (first.admitted, first.refused, first.computing) == (1, 1, 0.5)
    assert (second.val_loss, second.sample, second.computing) == (9.0, "the", None)
    assert [row.hotkey for row in update.miners] == ["a"]
    miner = history.miners["a"]
    assert (miner.round, miner.status, miner.reason, miner.admitted, miner.refused) == (2, "refused", "nan", 1, 1)
    assert (miner.tokens, miner.bytes_up) == (1024, 7)
    assert history.miners["b"].fault == "MINER"
    assert history.series["a"].columns() == {"round": [1], "rating": [26.0], "sigma": [2.0], "pay": [0.5]}
    assert history.initial_loss == 11.0


def test_a_miner_without_an_order_gets_its_new_status():
    history, both = History(), [miner_record("a"), miner_record("b")]
    history.add(round_record(1, both, roster={"a": MinerStatus.ACTIVE, "b": MinerStatus.UNSTEADY}))
    roster = {"a": MinerStatus.ACTIVE, "b": MinerStatus.SUSPENDED}
    updates = [history.add(round_record(number, both[:1], roster=roster)) for number in (2, 3)]
    assert [[row.hotkey for row in update.miners] for update in updates] == [["a", "b"], ["a"]]
    assert history.miners["b"].roster == "suspended"


def test_many_miners_that_leave_keep_the_metrics_small():
    history = History()
    for number in range(1, 21):
        history.add(round_record(number, [miner_record(f"miner-{number}-{i}", rating=25.0) for i in range(500)]))
    gc.collect()  # so that no pass over the objects of earlier tests is measured
    began = time.thread_time()
    text = exposition(history).decode()
    assert time.thread_time() - began < 0.2
    assert len(text) < 1_000_000
    assert text.count("fedgpt2_miner_rating{") == 500
    assert 'fedgpt2_rounds_total{step="taken"} 20.0' in text


def test_metrics_name_every_phase():
    history = History()
    history.add(round_record(1, seconds=PhaseSeconds(total=2.0, wait=1.5), val_loss=8.5))
    text = exposition(history).decode()
    for phase in PHASES:
        assert f'fedgpt2_phase_seconds_total{{phase="{phase}"}} {1.5 if phase == "wait" else 0.0}' in text
    assert "fedgpt2_held_out_loss 8.5" in text
