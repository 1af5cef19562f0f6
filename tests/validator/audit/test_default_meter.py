"""A round's audit needs only values, and gives each miner to the first kind of audit that accepts it."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from fedgpt2.batch import Batch
from fedgpt2.protocol.round_record import Trace
from fedgpt2.validator.audit.default_meter import audit_round
from fedgpt2.validator.audit.interface import AuditedRound, Findings, Submission
from fedgpt2.validator.audit.log_request import asking_for_log
from tests.network.link.orders import issue

SEQ_LEN = 8


def kind(hotkeys, layer):
    """A kind of audit for these miners. Its traces state `layer`, and as `spans` the tokens that they were given."""

    class Kind:
        def __init__(self, audited, rng):
            self.tokens = {}

        def accepts(self, submission):
            return submission.hotkey in hotkeys

        def add(self, submission, tokens, drawn):
            self.tokens[submission.hotkey] = tokens

        def check(self):
            return Findings(traces=tuple(self.traces()))

        def traces(self):
            for hotkey, tokens in self.tokens.items():
                yield Trace(hotkey=hotkey, layer=layer, spans=tokens, span=1, share=1.0, trials=1.0, sigmas=9.0)

    return Kind


def submission(hotkey, values, tokens=100):
    row = torch.tensor(values)
    return Submission(hotkey, issue().order, tokens, row, {}, float(row.norm()))


def held_out(count):
    return tuple((0, i) for i in range(count)), Batch(np.zeros((count, SEQ_LEN + 1), np.uint16))


ROUND = AuditedRound(
    submissions=[submission("a", [3.0, 4.0]), submission("b", [-1.0, 0.0], 300), submission("c", [0.0, 0.0])],
    seq_len=SEQ_LEN,
    assigned=None,
    held_out=held_out,
    gradient=lambda _windows: torch.tensor([2.0, 0.0]),
    factors=None,
)


def test_each_miner_has_one_kind_and_its_share_of_the_tokens():
    found = audit_round(ROUND, miners=3, tokens=50, seed=0, kinds=(kind("b", 1), kind("abc", 2)))
    audits = {trace.hotkey: (trace.layer, trace.spans) for trace in found.traces}
    assert audits == {"a": (2, 10), "b": (1, 30), "c": (2, 10)}


def test_effects_are_cosines_also_of_miners_that_are_not_audited():
    found = audit_round(ROUND, miners=0, tokens=0, seed=0)
    assert (found.traces, found.effects) == ((), {"a": 0.6, "b": -1.0})
    assert len(found.picks) == 4


def test_miners_in_doubt_are_drawn_more_often_and_idle_ones_rarely():
    a, b, c = ROUND.submissions
    audited = replace(ROUND, submissions=[a, replace(b, doubt=False), replace(c, doubt=False, idle=True)])
    rounds = (audit_round(audited, miners=1, tokens=0, seed=seed, kinds=(kind("abc", 0),)) for seed in range(400))
    drawn = [found.traces[0].hotkey for found in rounds]
    assert [drawn.count(hotkey) / len(drawn) for hotkey in "abc"] == pytest.approx([10 / 16, 5 / 16, 1 / 16], abs=0.05)


def test_checks_of_work_logs_have_their_chances_and_come_in_no_bursts():
    chances = dict(zip("abcde", (0.1, 0.1, 1.0, 0.6, 0.7), strict=True))
    logged = {"order": asking_for_log(issue().order, SEQ_LEN), "log": np.ones((2, 1024))}
    submissions = [replace(submission(key, [1.0] * 1024), chance=each, **logged) for key, each in chances.items()]
    _, text = held_out(2)
    audited = replace(ROUND, submissions=submissions, assigned=lambda _: text, gradient=lambda _: torch.ones(1024))
    rounds = [audit_round(audited, miners=5, tokens=0, seed=seed).checks for seed in range(200)]
    assert {len(checks) for checks in rounds} == {2, 3}
    checked = [check.hotkey for checks in rounds for check in checks]
    assert {key: checked.count(key) / len(rounds) for key in chances} == pytest.approx(chances, abs=0.08)
