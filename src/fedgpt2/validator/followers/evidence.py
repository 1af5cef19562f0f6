"""Check the folder of a report (`reports`) without the run, the network or any key. Blocking.

Nothing is taken on the follower's word: the check finds the charge again in what the leader and the miners have signed.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec
import torch

from fedgpt2.config import ValidatorConfig
from fedgpt2.data.manifest import Manifest
from fedgpt2.errors import PeerError, ProtocolError, UsageError, printable
from fedgpt2.protocol.following import (
    FOLLOWER_PROTOCOL,
    CheckpointStatement,
    Report,
    RoundStatement,
    RunStatement,
    Testimony,
    statement_digest,
)
from fedgpt2.protocol.identity.signing import open_envelope, verify
from fedgpt2.protocol.messages import Envelope, signed_bytes
from fedgpt2.system.storage.buffer_pools import BufferPool
from fedgpt2.validator.followers.blob_folder import BlobFolder
from fedgpt2.validator.followers.contradictions import omission, other_receipt, two_records
from fedgpt2.validator.followers.replay import Replay
from fedgpt2.validator.followers.shared_settings import settings_for
from fedgpt2.validator.followers.signed_round import Finding, InvalidRoundError, read_round
from fedgpt2.validator.settings_check import check_names
from fedgpt2.validator.step.training_state import Training
from fedgpt2.version import __version__


@dataclass(frozen=True)
class CheckedEvidence:
    """What a folder of evidence shows.

    `result` is `proven`: the leader's own signatures show the charge; `suspected`: the signatures are valid, but the
    charge rests on the word of a miner or of the follower; or `unfounded`. `detail` says what the check found.
    """

    result: str
    charge: str
    detail: str
    leader: str
    follower: str
    run_id: str
    round: int


def check_evidence(folder: Path, own: ValidatorConfig, device: torch.device) -> CheckedEvidence:
    """Check a folder; `own` may name the code of a user's own optimizer or rule. Raises UsageError if it is none."""
    report, blobs = _read_report(folder), BlobFolder(folder / "blobs")
    try:
        if damaged := blobs.damaged():
            raise ProtocolError(f"blobs/{damaged[0]} was changed")
        found = [each for number, each in _findings(report, blobs, own, device) if number == report.round]
        found = sorted((each for each in found if each.charge == report.charge), key=lambda each: not each.proof)
        result, detail = ("proven" if found[0].proof else "suspected", found[0].detail) if found else ("unfounded", "")
    except PeerError as error:
        result, detail = "unfounded", f"the evidence is incomplete or forged: {error.detail}"
    detail = printable(detail or "what the leader has signed here is in order")
    return CheckedEvidence(
        result, report.charge, detail, printable(report.leader), report.sender, report.run_id, report.round
    )


def _read_report(folder: Path) -> Report:
    """Read report.json. It may hold more messages than `open_envelope` takes."""
    path = folder / "report.json"
    try:
        envelope = msgspec.json.decode(path.read_bytes().decode("utf-8-sig"), type=Envelope)
        report = msgspec.json.decode(envelope.payload, type=Report)
    except OSError as error:
        raise UsageError(f"{path}: {error.strerror}; name a folder in the `evidence` of a follower's run") from error
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise UsageError(printable(f"{path} is not a follower's report: {error}")) from error
    if not verify(report.sender, signed_bytes("report", envelope.payload), bytes.fromhex(envelope.signature)):
        raise UsageError(f"{path} was changed after the follower signed it")
    return report


def _findings(
    report: Report, blobs: BlobFolder, own: ValidatorConfig, device: torch.device
) -> Iterator[tuple[int, Finding]]:
    """Yield all that the messages show, each with its round. Raises PeerError."""
    leader, messages = report.leader, report.messages
    for message in messages:
        if message.kind == "round":
            stated = open_envelope(message, "round", RoundStatement, signer=leader)
            if stated.run_id != report.run_id or (messages[0].kind == "round" and stated.round != report.round):
                raise ProtocolError("a statement is of another run or round")
    finding = None
    match [message.kind for message in messages]:
        case ["round", "round"]:
            finding = two_records(messages[0], messages[1], leader)
        case ["round", "order", "receipt"]:
            finding = other_receipt(messages[0], messages[1], messages[2], leader)
        case ["round", "testimony"]:
            testimony = open_envelope(messages[1], "testimony", Testimony, signer=None)
            finding = omission(read_round(messages[0], leader, blobs), testimony)
        case ["round"]:
            finding = Finding(report.charge, f"only the follower says: {report.detail}", proof=False)
        case ["run", "checkpoint", *_]:
            yield from _repeated(report, blobs, own, device)
    if finding:
        yield report.round, finding


def _repeated(
    report: Report, blobs: BlobFolder, own: ValidatorConfig, device: torch.device
) -> Iterator[tuple[int, Finding]]:
    """Set the run up as its leader has described it, and repeat the report's rounds."""
    run = open_envelope(report.messages[0], "run", RunStatement, signer=report.leader)
    if run.protocol != FOLLOWER_PROTOCOL:  # its steps may differ, and an honest leader would be accused
        package = printable(run.package)
        raise UsageError(f"this version cannot repeat the rounds of fedgpt2 {package}; check the folder with that one")
    config = settings_for(run, own)
    check_names(config)
    other = "" if run.package == __version__ else f" (by fedgpt2 {__version__}; the leader ran {run.package})"
    manifest = run.manifest.digest
    is_plain = blobs.has(manifest) and not Manifest.from_bytes(bytes(blobs.data(manifest))).packed
    with TemporaryDirectory(prefix="fedgpt2-evidence-") as scratch:
        replay = Replay(run, Training(config, device), blobs, BufferPool(Path(scratch)).lease)
        for number, finding in _replayed(replay, report.messages, report.leader, blobs, is_plain=is_plain):
            yield number, finding._replace(detail=finding.detail + other)


def _replayed(
    replay: Replay, messages: Sequence[Envelope], leader: str, blobs: BlobFolder, *, is_plain: bool
) -> Iterator[tuple[int, Finding]]:
    """Repeat the rounds after the first checkpoint. Raises PeerError unless the leader has chained the messages so.

    `is_plain`: whether the evidence shows that the run's data has no masks.
    """
    run, start = statement_digest(messages[0]), _checkpoint(messages[1], leader)
    if start.run != run:
        raise ProtocolError("the checkpoint has other settings")
    replay.load(start)
    number, last = start.round, start.statement or statement_digest(messages[1])
    for message in messages[2:]:
        if message.kind == "checkpoint":
            end = _checkpoint(message, leader)
            if (end.run, end.round, end.statement) != (run, number, last) or number == start.round:
                raise ProtocolError(f"the checkpoint does not follow round {number}")
            yield from ((number, finding) for finding in replay.compare(end))
            return
        signed = read_round(message, leader, blobs)
        if (signed.statement.run, signed.statement.round, signed.statement.previous) != (run, number + 1, last):
            raise ProtocolError(f"a statement does not follow round {number}")
        number, last = number + 1, statement_digest(message)
        try:
            results, findings = replay.admit(signed, replay.results(signed))
            gradients = [each.gradient for each in results if each.gradient]
            # only orders with ranges of sequences can have masks
            may_have_masks = not is_plain and any(each.issued.order.assignment.sequences for each in gradients)
            targets = None if may_have_masks else [each.issued.tokens for each in gradients]
            findings += replay.step(signed, gradients, targets)
        except InvalidRoundError as error:
            yield number, Finding("wrong_step", str(error))
            return
        yield from ((number, finding) for finding in findings)


def _checkpoint(envelope: Envelope, leader: str) -> CheckpointStatement:
    return open_envelope(envelope, "checkpoint", CheckpointStatement, signer=leader)
