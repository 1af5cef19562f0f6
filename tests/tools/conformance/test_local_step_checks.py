"""`fedgpt2 conformance` passes a miner that shows its states, and names each fault that one can have in them."""

import pytest
import torch

from fedgpt2.errors import Reason, Refused
from fedgpt2.miner.axon import Axon
from fedgpt2.miner.kept_states import KeptStates
from fedgpt2.miner.trainer import Trainer
from fedgpt2.network.link.http_bodies import bytes_response
from fedgpt2.protocol.messages import Info
from fedgpt2.protocol.step_log import StepLog
from fedgpt2.tools.conformance.local_step_checks import check_states
from fedgpt2.tools.conformance.miner_under_test import MinerUnderTest
from fedgpt2.tools.conformance.report import Report
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.gradient.work_log_writer import LogWriter
from fedgpt2.training.optim.diloco import OwnWeights
from tests.federation.test_conformance import anchors
from tests.miner.conftest import CPU, corpus, rig, signers, source  # noqa: F401
from tests.support.waiting import TIMEOUT


@pytest.fixture
def checks(rig):  # noqa: F811
    """Test a miner of this package; return the checks."""

    async def made(precision="fp32"):
        trainer = Trainer(CPU, Exact(8, precision), writes_log=True)
        report = Report(as_json=False)
        async with rig(trainer=trainer) as running:
            validator = running.validator()
            info = await validator.client.introduce()
            await check_states(MinerUnderTest(validator.client, validator.signer, info, TIMEOUT), report)
        return report.checks

    return made


def failures(checks):
    return [check for check in checks if check.required and not check.passed]


@pytest.mark.slow
@pytest.mark.parametrize("precision", ["fp32", "bf16"])
async def test_the_miner_of_the_package_passes(checks, precision):
    made = await checks(precision)
    assert [check for check in made if not check.passed] == []
    assert sum(check.rule.startswith("The exact check") for check in made) == 2
    assert {check.section for check in made} <= anchors("docs/protocol.md") | anchors("spec/checks.md")


async def test_a_miner_without_states_passes_with_a_remark(checks, monkeypatch, capsys):
    monkeypatch.setattr(Info, "logs_states", False)
    assert await checks() == []
    assert "info  The exact check is not tested, because the info lacks ext.states (" in capsys.readouterr().out


def short_pieces(read, self, digest, start, length):
    return read(self, digest, start, length // 3)


def no_distance(round_off, self, broadcast, reach):
    self.rounded.copy_(broadcast)


def no_entries(entries, self, request):
    return {}


def all_pieces(entries, self, request):
    return entries(self, request) | {"work_pieces": entries(self, request)["work_pieces"] * 2}


def doubled_sketches(entries, self, request):
    return entries(StepLog(self.steps, 2 * self.sketches), request)


def first_end_too_early(entries, self, request):
    first, *rest = self.steps
    return entries(StepLog([first._replace(end=2), *rest], self.sketches), request)


def other_base(name_weights, self, base, state, reach):
    name_weights(self, base[::-1], state, reach)


def longer_reach(name_weights, self, base, state, reach):
    name_weights(self, base, state, 1.01 * reach)


def unrounded(round_off, self, broadcast, reach):
    state = round_off(self, broadcast, reach)
    self.rounded.copy_(self.optimizer.weights)
    return state


def at_broadcast(round_off, self, broadcast, reach):
    state = round_off(self, broadcast, reach)
    self.rounded.copy_(broadcast)
    return state


def uncut(round_off, self, broadcast, reach):
    return round_off(self, broadcast, 1e6)


def state_not_named(round_off, self, broadcast, reach):
    round_off(self, broadcast, reach)


def other_header(round_off, self, broadcast, reach):
    return round_off(self, broadcast, reach).replace(b'"U8"', b'"I8"')


def cut_off(round_off, self, broadcast, reach):
    return round_off(self, broadcast, reach)[:-2]


def too_long(round_off, self, broadcast, reach):
    return round_off(self, broadcast, reach) + b"  "


def swapped_codes(round_off, self, broadcast, reach):
    state = round_off(self, broadcast, reach)
    start = state.index(b"}}") // 64 * 64 + 64
    codes = torch.frombuffer(bytearray(state[start : start + (len(state) - start) // 34 * 32]), dtype=torch.uint8)
    return state[:start] + (codes << 4 | codes >> 4).numpy().tobytes() + state[start + len(codes) :]


def one_flipped_bit(read, self, digest, start, length):
    piece = read(self, digest, start, length)
    return piece[:-1] + bytes([piece[-1] ^ 1])


def length_ignored(read, self, digest, start, length):
    return read(self, digest, start, 1 << 30)


def unknown_is_empty(read, self, digest, start, length):
    try:
        return read(self, digest, start, length)
    except Refused:
        return b""


def only_the_last_order(keep, self, order, states):
    self._states.clear()
    keep(self, order, states)


def opens_ignored(_opened, self, receipt):
    return None


def opened_for_one_round(take_receipt, self, receipt):
    self._drop(lambda state: state.round is None)
    return take_receipt(self, receipt)


async def open_to_all(_get_state, self, request):
    named = request.match_info
    return bytes_response(await self._miner.read_state(named["digest"], int(named["start"]), int(named["length"])))


def plant(monkeypatch, owner, name, fault):
    """Replace a method by `fault`, which gets the right one before its arguments."""
    right = getattr(owner, name)

    async def awaited(*arguments):
        return await fault(right, *arguments)

    monkeypatch.setattr(owner, name, awaited if owner is Axon else lambda *arguments: fault(right, *arguments))


ENTRIES = (StepLog, "entries")
NAMING = (LogWriter, "name_weights")
ROUNDING = (OwnWeights, "round_off")
READING = (KeptStates, "read")
SKETCH = "Sketch of the windows 7 to 7 of round"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "fault", "rule", "words"),
    [
        (ENTRIES, no_entries, "The log of the steps of round 1", "missing"),
        (ENTRIES, all_pieces, "The log of the steps of round 1", "work_pieces"),
        (ENTRIES, first_end_too_early, "Ends of the steps of round 1", "[2, 7, 10]"),
        (ENTRIES, doubled_sketches, f"{SKETCH} 1", "1"),
        (NAMING, other_base, "Base of the steps of round 1", ""),
        (NAMING, longer_reach, "Reach of the steps of round 1", "1.818"),
        (ROUNDING, unrounded, f"{SKETCH} 1", ""),
        (ROUNDING, at_broadcast, f"{SKETCH} 1", "computed at the broadcast weights"),
        (ROUNDING, uncut, f"{SKETCH} 2", "without cutting the distance to its reach"),
        (ROUNDING, state_not_named, f"{SKETCH} 1", ""),
        (ROUNDING, swapped_codes, f"{SKETCH} 1", ""),
        (ROUNDING, other_header, "Header of the state of round 1", "I8"),
        (ROUNDING, cut_off, "Upload of the state of round 1", "bytes"),
        (ROUNDING, too_long, "Upload of the state of round 1", "more bytes"),
        (READING, one_flipped_bit, "Digest of the state of round 1", ""),
        (READING, length_ignored, "A state before its receipt, after the next order", Reason.TOO_LARGE),
        (READING, unknown_is_empty, "A state that no log names", "no bytes"),
        ((KeptStates, "keep"), only_the_last_order, "A state before its receipt, after the next order", "unknown_blob"),
        ((KeptStates, "_opened"), opens_ignored, "Upload of the state of round 1", "unknown_blob"),
        ((KeptStates, "take_receipt"), opened_for_one_round, "An opened state after a later receipt", "unknown_blob"),
        ((Axon, "_get_state"), open_to_all, "A request for a state without a signature", "accepted"),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
async def test_the_first_failure_names_the_fault(checks, monkeypatch, method, fault, rule, words):
    plant(monkeypatch, *method, fault)
    first, *_ = failures(await checks())
    assert first.rule.startswith(rule)
    assert words in first.got


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "choice", "notes"), [(READING, short_pieces, 0), (ROUNDING, no_distance, 1)], ids=["pieces", "distance"]
)
async def test_what_the_protocol_leaves_to_the_miner_fails_nothing(checks, monkeypatch, method, choice, notes):
    plant(monkeypatch, *method, choice)
    made = await checks()
    assert failures(made) == []
    assert sum(not check.passed for check in made) == notes
