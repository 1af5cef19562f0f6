"""Which stage of the fast way a model may use, by its trials and by later faults. Each change is said, with its cause.

The trials of both stages begin at once, unless they have passed in an earlier run. A stage is used when its trial and
that of the stage before have passed. If the card has no room for a trial's process, the run repeats the trial itself.
"""

import math
import time
from collections.abc import Callable

from msgspec.structs import replace

from fedgpt2.model.device.failures import first_line
from fedgpt2.training.gradient import passed_trials
from fedgpt2.training.gradient.fast_way_trial import Request, Trial, Verdict, try_here
from fedgpt2.types import STAGES, Stage

NAMES: dict[Stage, str] = {"packed": "the fast step", "compiled": "torch.compile"}

# Seconds of training in which compiled layers win back the pause for loading them, and that for a trial in the run.
_PAYBACK_LOADING = 20.0
_PAYBACK_TRYING = 180.0
_POLL_SECONDS = 0.1
_PASSED = Verdict("")
_CROWDED = Verdict("the card is out of memory", lacks_room=True)


class Stages:
    """The stages of one model in one precision, on one device."""

    def __init__(self, request: Request, say: Callable[[str], None], present: Stage = "eager") -> None:
        """Begin at the stage `present`, without a trial. The stage of `request` does not matter."""
        self.present = present
        self._request = request
        self._say = say
        self._undecided: dict[Stage, Trial | Verdict] = {}  # in their order; a verdict waits for the stage before

    @property
    def is_settled(self) -> bool:
        """Whether all trials are over, so that none takes memory."""
        return not self._undecided

    @property
    def running(self) -> list[Trial]:
        """The trials that had no verdict at the last look."""
        return [each for each in self._undecided.values() if isinstance(each, Trial)]

    def start(self) -> None:
        """Take the stages that have passed in an earlier run, and start the trials of the others."""
        for stage in NAMES:
            if not self._undecided and passed_trials.has_passed(self._of(stage)):
                self.present = stage
                continue
            try:
                self._undecided[stage] = Trial(self._of(stage))
            except OSError as error:
                self._undecided[stage] = Verdict(f"{type(error).__name__}: {first_line(error)}")
        if self.present != "eager":
            self._say(f"{NAMES[self.present]} is used: it has passed its trial in an earlier run")
        if self._undecided:
            tried = " and ".join(NAMES[stage] for stage in self._undecided)
            self._say(f"trying {tried} in the background (--gradient.compile off skips that)")

    def follow(self, make_room: Callable[[], None], seconds_left: float = math.inf, *, waits: bool = False) -> None:
        """Go on to each stage whose trial has passed.

        `make_room` frees what the run can spare on the device. `seconds_left`: until the end of the run.
        `waits`: whether to wait for all verdicts.
        """
        while self._undecided:
            self._collect()
            stage, verdict = next(iter(self._undecided.items()))
            if isinstance(verdict, Verdict) and not (verdict.lacks_room and self.running):
                self._decide(stage, verdict, make_room, seconds_left)
            elif waits:
                time.sleep(_POLL_SECONDS)
            else:
                return

    def give_way(self) -> bool:
        """End the trials' processes, because the run needs their memory. Returns whether there were any."""
        running = {stage: each for stage, each in self._undecided.items() if isinstance(each, Trial)}
        for stage, trial in running.items():
            trial.end()
            self._undecided[stage] = _CROWDED
        return bool(running)

    def fall_back(self, cause: str) -> None:
        """Leave the present stage for good, and let the next run try it anew."""
        self._say(f"{NAMES[self.present]} is no longer used: {cause}")
        passed_trials.forget(self._of(self.present))
        self.present = STAGES[STAGES.index(self.present) - 1]
        self._close()

    def _collect(self) -> None:
        for stage, trial in self._undecided.items():
            if isinstance(trial, Trial) and (verdict := trial.verdict()):
                trial.end()
                self._undecided[stage] = verdict

    def _decide(self, stage: Stage, verdict: Verdict, make_room: Callable[[], None], seconds_left: float) -> None:
        name = NAMES[stage]
        if stage == "compiled" and verdict == _PASSED and seconds_left < _PAYBACK_LOADING:
            verdict = Verdict("this run ends too soon to gain from it; the next one starts with it")
        if verdict.lacks_room and (stage != "compiled" or seconds_left > _PAYBACK_TRYING):
            self._say(f"the card has no room for a second process, so training pauses for the trial of {name}")
            make_room()
            verdict = try_here(self._of(stage))
            make_room()
            if verdict == _PASSED:
                passed_trials.remember(self._of(stage))

        del self._undecided[stage]
        if verdict.fault:
            self._say(f"{name} is not used: {verdict.fault}")
            self._close()
        else:
            self._say(f"{name} is used: it has passed its trial")
            self.present = stage

    def _close(self) -> None:
        for trial in self.running:
            trial.end()
        self._undecided.clear()

    def _of(self, stage: Stage) -> Request:
        return replace(self._request, stage=stage)
