"""In the frozen rule, an exact check outranks the cheap ones on the amount of work, but not on its use."""

from dataclasses import replace

import pytest

from fedgpt2.compat.verified.account import Account
from fedgpt2.protocol.round_record import Check
from fedgpt2.validator.ranking.verified.drift.checks import Judged
from fedgpt2.validator.ranking.verified.drift.streaming import StreamHistory
from fedgpt2.validator.ranking.verified.sequential import CONVICTED, Suspicion


def suspected(cosine=0.8, useful=True, suspicion=None, share=0.7):
    check = Check(hotkey="5Fast", parts=(0,), chance=1.0, steps=20, cosine=cosine, coverage=0.9, alignment=0.15)
    stream = StreamHistory((Judged(check, share, useful),) * 3, suspicion or Suspicion(odds=125.0), rounds=20)
    return Account(stream=stream, streak=20, exact=1.0)


def test_a_suspected_miner_that_passes_its_exact_check_stays_proven():
    assert suspected().trust.proven


@pytest.mark.parametrize(
    "account",
    [
        replace(suspected(), exact=None),
        replace(suspected(), exact=0.9),
        replace(suspected(), is_weak=True),
        suspected(useful=False),
        suspected(cosine=0.05),
        suspected(share=0.25),
        suspected(suspicion=CONVICTED),
    ],
    ids=["unchecked", "failed", "weak", "useless", "blank", "a quarter", "convicted"],
)
def test_any_other_suspected_miner_is_on_probation(account):
    assert not account.trust.proven
