"""Find where a leader has signed different things for different listeners, and report a leader with the evidence.

RUN_DIR/evidence/round-000012-wrong_step/report.json     the signed `Report`, with the messages that it rests on
                                         blobs/DIGEST    what these messages name
"""

import shutil
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

from fedgpt2.errors import LINE_LENGTH, MinerFault, PeerError, Reason
from fedgpt2.event_loop import off_loop
from fedgpt2.network.link.interface import check_contribution
from fedgpt2.protocol.following import Report, RoundStatement, RunStatement, Testimony
from fedgpt2.protocol.identity.signing import Signer, open_envelope
from fedgpt2.protocol.messages import BlobRef, Contribution, Envelope, Failure, Order, Receipt, encode
from fedgpt2.protocol.round_record import MinerRecord
from fedgpt2.protocol.tensors import work_id
from fedgpt2.system.storage.files import disk_errors, write_durably
from fedgpt2.terminal import shell_command
from fedgpt2.validator.followers.handover import BlobFolder
from fedgpt2.validator.followers.signed_round import Finding, SignedRound
from fedgpt2.validator.plan.workload import late_after

CHARGES: Mapping[str, str] = {
    "wrong_step": "took a wrong step",
    "two_records": "signed two records",
    "left_out": "left out a contribution",
    "unfair_weights": "weighs contributions unfairly",
    "wrong_data": "gave out other sequences than were due",
}
_MOST_LARGE, _MOST_SMALL = 3, 100  # folders of one charge; a large one holds a checkpoint and several rounds


class Reporter:
    """Writes the reports of one follower about one leader."""

    def __init__(
        self, run_dir: Path, run: RunStatement, signer: Signer, blobs: BlobFolder, say: Callable[[str], None]
    ) -> None:
        self.reports: list[Report] = []
        self._path = run_dir / "evidence"
        self._run = run
        self._signer = signer
        self._blobs = blobs
        self._say = say

    async def report(
        self,
        number: int,
        finding: Finding,
        messages: Sequence[Envelope],
        blobs: Iterable[BlobRef] = (),
        document: bytes = b"",
    ) -> None:
        """Report what the leader did in round `number`, unless it is reported already; `document`: one more blob."""
        if any(
            (each.round, each.charge) == (number, finding.charge) and each.proof >= finding.proof
            for each in self.reports
        ):
            return
        report = Report(
            run_id=self._run.run_id,
            round=number,
            sender=self._signer.hotkey,
            leader=self._run.sender,
            charge=finding.charge,
            detail=finding.detail[:LINE_LENGTH],
            proof=finding.proof,
            messages=tuple(messages),
        )
        self.reports = [*self.reports[-999:], report]
        folder = await off_loop(self._write, report, [ref.digest for ref in blobs], document)
        if folder:
            check = f"check it with: {shell_command('fedgpt2 evidence', folder)}"
        else:
            check = f"{self._path} has earlier reports of this"
        kind = "PROOF: the leader" if report.proof else "suspicion: the leader"
        self._say(f"{kind} {CHARGES[report.charge]} in round {number}: {report.detail}; {check}")

    def _write(self, report: Report, digests: Sequence[str], document: bytes) -> Path | None:
        kind = f"{report.charge}{'' if report.proof else '-suspected'}"
        folder, temporary = self._path / f"round-{report.round:06d}-{kind}", self._path / f".{report.round}-{kind}"
        if folder.exists() or len(list(self._path.glob(f"round-*-{kind}"))) >= (
            _MOST_LARGE if digests else _MOST_SMALL
        ):
            return None
        shutil.rmtree(temporary, ignore_errors=True)
        blobs = BlobFolder(temporary / "blobs")
        blobs.clear()
        self._blobs.share(digests, blobs)
        if document:
            blobs.add_json(document)
        write_durably(temporary / "report.json", encode(self._signer.seal("report", report)) + b"\n")
        with disk_errors(folder):
            return temporary.rename(folder)


# --- Compare what a leader has signed for different listeners. Every function raises PeerError for a forged message.

_RACES = (Reason.CANCELLED, Reason.LATE, Reason.TIMED_OUT)  # the last bytes may have been on their way


def two_records(one: Envelope, other: Envelope, leader: str) -> Finding | None:
    """Return a finding if `leader` has signed two different statements for the same round, term and attempt."""
    first, second = (open_envelope(each, "round", RoundStatement, signer=leader) for each in (one, other))
    if first.place != second.place or one.payload == other.payload:
        return None
    return Finding("two_records", f"two statements of term {first.term} and attempt {first.attempt} differ")


def other_receipt(statement: Envelope, order: Envelope, receipt: Envelope, leader: str) -> Finding | None:
    """Return a finding if the receipt for an order of the statement's round quotes another record."""
    stated = open_envelope(statement, "round", RoundStatement, signer=leader)
    given = open_envelope(receipt, "receipt", Receipt, signer=leader)
    if given.work_id != work_id(order.payload) or _place(order, leader) != stated.place:
        return None
    if (given.ledger_head, given.model) == (stated.ledger_head, stated.model):
        return None
    return Finding("two_records", f"the receipt of {given.receiver} quotes another record than the followers got")


def omission(signed: SignedRound, testimony: Testimony) -> Finding | None:
    """Return a suspicion if a miner says that it answered in time, and the round lacks its contribution.

    It is no proof: nobody but the two knows when the answer left, and whether it arrived.
    """
    leader, miner, answer = signed.statement.sender, _miner(signed, testimony), testimony.answer
    if answer is None or answer.kind != "contribution" or _place(testimony.order, leader) != signed.statement.place:
        return None
    if (miner and miner.admitted) or _has_failed(signed, testimony) or not _fits(testimony.order, answer, testimony):
        return None
    waited = miner.seconds if miner else signed.record.seconds.total
    if not testimony.sent and late_after(testimony.seconds) > waited:
        return None
    claim = "that the leader fetched its answer" if testimony.sent else f"that it answered in {testimony.seconds:.1f} s"
    stated = f"says {miner.reason} after {waited:.1f} s" if miner else "lacks its order"
    return Finding("left_out", f"{testimony.sender} says {claim}; the record {stated}", proof=False)


def is_plain(signed: SignedRound, testimony: Testimony) -> bool:
    """Whether an `omission` counts by itself; otherwise a slow link explains it, unless it happens again."""
    miner = _miner(signed, testimony)
    return testimony.sent and (miner is None or (miner.status == "failed" and miner.reason not in _RACES))


def _place(envelope: Envelope, leader: str) -> tuple[str, str, int, int, int]:
    order = open_envelope(envelope, "order", Order, signer=leader)
    return order.sender, order.run_id, order.term.number, order.attempt, order.round


def _miner(signed: SignedRound, testimony: Testimony) -> MinerRecord | None:
    return next((miner for miner in signed.record.miners if miner.hotkey == testimony.sender), None)


def _has_failed(signed: SignedRound, testimony: Testimony) -> bool:
    """Whether the leader shows a faulty answer of the miner, or a body, which the follower checks itself."""
    shown = next((each for each in signed.details.exchanges if each.order.payload == testimony.order.payload), None)
    if shown is None or shown.answer is None:
        return False
    try:
        if shown.answer.kind == "failure":
            failure = open_envelope(shown.answer, "failure", Failure, signer=testimony.sender)
            return failure.work_id == work_id(shown.order.payload) and failure.reason != Reason.CANCELLED
        return shown.received or not _fits(shown.order, shown.answer, testimony)
    except PeerError:  # the leader has forged it
        return False


def _fits(order: Envelope, answer: Envelope, testimony: Testimony) -> bool:
    """Whether the miner's contribution keeps the rules of the order. Raises PeerError if it answers another."""
    ordered = open_envelope(order, "order", Order, signer=None)
    contribution = open_envelope(answer, "contribution", Contribution, signer=testimony.sender)
    try:
        check_contribution(ordered, work_id(order.payload), contribution, ordered.caps.answer_bytes)
    except MinerFault:
        return False
    return True
