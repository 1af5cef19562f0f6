"""A newcomer that downloads the weights for many rounds is not reported as a failure."""

import pytest

from fedgpt2.protocol.miner_status import MinerStatus
from tests.reporting.observe.test_observe import written
from tests.support.records import miner_record, round_record


@pytest.mark.parametrize(("status", "fails"), [(MinerStatus.JOINING, False), (MinerStatus.ACTIVE, True)])
def test_only_a_miner_that_had_the_weights_fails_by_a_slow_transfer(status, fails):
    friend = miner_record("friend", status="failed", reason="timed_out", fault="NETWORK")
    text = "\n".join(written(round_record(1, [miner_record("host"), friend], roster={"friend": status})))
    assert ("failed" in text) == fails
    assert ("receiving" in text) != fails
