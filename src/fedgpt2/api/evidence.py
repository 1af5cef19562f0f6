"""Check a follower's evidence against a leader."""

import os

from fedgpt2.config import Aggregation, Optimizer, ValidatorConfig, path_of
from fedgpt2.model.device.selection import device_errors, resolve
from fedgpt2.validator.followers import evidence
from fedgpt2.validator.followers.evidence import CheckedEvidence


def check_evidence(
    folder: str | os.PathLike[str], *, device: str = "cpu", optimizer: str = "", rule: str = ""
) -> CheckedEvidence:
    """Check a folder that a follower has written, offline, as `fedgpt2 evidence` does.

    `optimizer`, `rule`: `package.module:object`, if the run has code of its own, which may then be imported.
    """
    own, chosen = ValidatorConfig(optimizer=Optimizer(name=optimizer), aggregation=Aggregation(rule)), resolve(device)
    with device_errors(chosen):
        return evidence.check_evidence(path_of("FOLDER", os.fspath(folder)), own, chosen)
