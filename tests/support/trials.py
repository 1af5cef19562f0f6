"""A stand-in for the process that tries the fast way."""

import time
from types import SimpleNamespace

from fedgpt2.training.gradient import fast_way_stages
from fedgpt2.training.gradient.fast_way_trial import Trial, Verdict


def decide_trials(replace=setattr, **faults):
    """Let each trial give these verdicts at once: by stage, its fault, "" if it passes, or None while it is tried.

    A fault may also be a whole `Verdict`. Nothing is remembered for later runs.
    Returns `faults`, which a test may change, and the list of the requests. `replace`: as `monkeypatch.setattr`.
    """
    requests = []

    class Decided(Trial):
        def __init__(self, request):
            requests.append(request)
            self.began, self._stage = time.monotonic(), request.stage

        def verdict(self):
            fault = faults.get(self._stage)
            return Verdict(fault) if isinstance(fault, str) else fault

        def end(self):
            pass

    def nothing(_request):
        return False

    replace(fast_way_stages, "Trial", Decided)
    replace(fast_way_stages, "passed_trials", SimpleNamespace(has_passed=nothing, remember=nothing, forget=nothing))
    return faults, requests
