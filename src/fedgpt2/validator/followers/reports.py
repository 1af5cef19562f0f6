"""Report a leader that cheats, with the evidence: signed messages, or a checkpoint and the rounds since (`Trail`).

RUN_DIR/evidence/round-000012-wrong_step/report.json     the signed `Report`, with the messages that it rests on
                                         blobs/DIGEST    what these messages name
"""

import shutil
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

from fedgpt2.errors import LINE_LENGTH
from fedgpt2.event_loop import off_loop
from fedgpt2.protocol.following import CheckpointStatement, Report, RunStatement
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.messages import BlobRef, Envelope, encode
from fedgpt2.system.storage.files import disk_errors, write_durably
from fedgpt2.terminal import shell_command
from fedgpt2.validator.followers.blob_folder import BlobFolder
from fedgpt2.validator.followers.checkpoints import blobs_of, is_due
from fedgpt2.validator.followers.signed_round import Finding

CHARGES: Mapping[str, str] = {
    "wrong_step": "took a wrong step",
    "two_records": "signed two records",
    "left_out": "left out a contribution",
    "unfair_weights": "weighs contributions unfairly",
    "wrong_data": "gave out other sequences than were due",
}
_MOST_LARGE, _MOST_SMALL = 3, 100  # folders of one charge; a large one holds a checkpoint and several rounds
_PATIENCE = 3  # a trail is given up at this multiple of its usual length, or a leader could fill the disk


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


class Trail:
    """The signed messages and blobs from which anyone can compute the state that the follower has."""

    def __init__(self, envelope: Envelope, checkpoint: CheckpointStatement) -> None:
        """Begin with a checkpoint."""
        self.messages = [envelope]  # empty if the trail was given up
        self.blobs = set(blobs_of(checkpoint))
        self._checkpoint = checkpoint
        self._rounds = self._bytes = 0

    def add(self, envelope: Envelope, blobs: Sequence[BlobRef]) -> None:
        """Add the statement of a round, and its blobs."""
        if not self.messages or is_due(self._rounds // _PATIENCE, self._bytes // _PATIENCE, self._checkpoint):
            self.messages, self.blobs = [], set()
            return
        self.messages.append(envelope)
        self.blobs.update(blobs)
        self._rounds, self._bytes = self._rounds + 1, self._bytes + sum(ref.length for ref in blobs)
