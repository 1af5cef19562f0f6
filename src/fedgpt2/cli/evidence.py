"""`fedgpt2 evidence`: check a follower's evidence against a leader."""

import json
from dataclasses import asdict

from fedgpt2.api.evidence import check_evidence
from fedgpt2.cli.command_settings import EvidenceSettings
from fedgpt2.errors import UsageError
from fedgpt2.validator.followers.reports import CHARGES


def run(settings: EvidenceSettings, folder: str = "") -> int:
    """Print the verdict; the exit code is 0 only if the charge is proven."""
    if not folder:
        raise UsageError("name the folder of the evidence: fedgpt2 evidence FOLDER")
    found = check_evidence(folder, device=settings.device, optimizer=settings.optimizer, rule=settings.rule)
    if settings.json:
        print(json.dumps(asdict(found)))
    else:
        print(f"{found.follower} says that {found.leader} {CHARGES[found.charge]}")
        print(f"in round {found.round} of run {found.run_id}")
        print(f"{found.result}: {found.detail}")
    return 0 if found.result == "proven" else 1
