"""Federated GPT2: train one GPT-2 on many machines. docs/python.md shows how to use these names.

Each is imported when it is first used, so `import fedgpt2` loads neither torch nor bittensor.
"""

import importlib
from typing import TYPE_CHECKING

from fedgpt2.system.launch.supported_os import check_system
from fedgpt2.version import __version__

if TYPE_CHECKING:
    from fedgpt2.api.backup import backup
    from fedgpt2.api.evaluate import Evaluation, evaluate
    from fedgpt2.api.evaluation.answers import Answer, Answers
    from fedgpt2.api.evidence import check_evidence
    from fedgpt2.api.export import Export, export
    from fedgpt2.api.forecast import Forecast, forecast
    from fedgpt2.api.miner import RunningMiner, run_miner, start_miner
    from fedgpt2.api.runs import StoredRun, open_run
    from fedgpt2.api.sample import sample
    from fedgpt2.api.simulation import run_simulation
    from fedgpt2.api.train import train
    from fedgpt2.api.validator import run_validator
    from fedgpt2.errors import FedGPT2Error
    from fedgpt2.model.scores.score import Score
    from fedgpt2.reporting.observe.observer import Observer
    from fedgpt2.validator.followers.evidence import CheckedEvidence

__all__ = [
    "Answer",
    "Answers",
    "CheckedEvidence",
    "Evaluation",
    "Export",
    "FedGPT2Error",
    "Forecast",
    "Observer",
    "RunningMiner",
    "Score",
    "StoredRun",
    "__version__",
    "backup",
    "check_evidence",
    "evaluate",
    "export",
    "forecast",
    "open_run",
    "run_miner",
    "run_simulation",
    "run_validator",
    "sample",
    "start_miner",
    "train",
]

_MODULES = {
    "train": "api.train",
    "run_validator": "api.validator",
    "run_miner": "api.miner",
    "start_miner": "api.miner",
    "RunningMiner": "api.miner",
    "run_simulation": "api.simulation",
    "forecast": "api.forecast",
    "Forecast": "api.forecast",
    "open_run": "api.runs",
    "StoredRun": "api.runs",
    "evaluate": "api.evaluate",
    "Evaluation": "api.evaluate",
    "Answers": "api.evaluation.answers",
    "Answer": "api.evaluation.answers",
    "Score": "model.scores.score",
    "sample": "api.sample",
    "export": "api.export",
    "Export": "api.export",
    "backup": "api.backup",
    "check_evidence": "api.evidence",
    "CheckedEvidence": "validator.followers.evidence",
    "Observer": "reporting.observe.observer",
    "FedGPT2Error": "errors",
}

if not TYPE_CHECKING:  # so that type checkers still report a misspelt name

    def __getattr__(name: str) -> object:
        if name == "config":
            return importlib.import_module("fedgpt2.config")
        if name not in _MODULES:
            raise AttributeError(f"module 'fedgpt2' has no attribute {name!r}")
        if _MODULES[name] != "errors":
            check_system()
        return getattr(importlib.import_module(f"fedgpt2.{_MODULES[name]}"), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
