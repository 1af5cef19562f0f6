"""A stand-in for the process that tries the fast way."""

from fedgpt2.training.gradient import fast_way
from fedgpt2.training.gradient.fast_way_trial import Trial, Verdict


def decide_trials(replace=setattr, **faults):
    """Let each trial give these verdicts at once: by stage, its fault, "" if it passes, or None while it is tried.

    Returns `faults`, which a test may change, and the list of the requests. `replace`: as `monkeypatch.setattr`.
    """
    requests = []

    class Decided(Trial):
        def __init__(self, request):
            requests.append(request)

        def verdict(self, stage):
            return None if faults.get(stage) is None else Verdict(stage, faults[stage])

    replace(fast_way, "Trial", Decided)
    return faults, requests
