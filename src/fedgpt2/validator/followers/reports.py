"""Report a leader: print a line, and write the evidence to a folder that anyone can check (`evidence`).

RUN_DIR/evidence/round-000012-wrong_step/report.json     the signed `Report`, with the messages that it rests on
                                         blobs/DIGEST    what these messages name
"""

import shutil
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

from fedgpt2.errors import LINE_LENGTH
from fedgpt2.event_loop import off_loop
from fedgpt2.protocol.following import Report, RunStatement
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.messages import BlobRef, Envelope, encode
from fedgpt2.system.storage.files import disk_errors, write_durably
from fedgpt2.terminal import shell_command
from fedgpt2.validator.followers.blob_folder import BlobFolder
from fedgpt2.validator.followers.signed_round import Finding

__all__ = ["CHARGES", "Reporter"]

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
