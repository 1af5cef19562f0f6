"""Measure the validation loss: before the first step, after a round, and at the end of the run."""

import time
from dataclasses import dataclass

from msgspec import structs

from fedgpt2.batch import Batch
from fedgpt2.config import ValidatorConfig
from fedgpt2.data.dataset import DataSet
from fedgpt2.event_loop import Stop, off_loop
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.reporting.observe.formatting import loss as loss_text
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.run.directory import RunDirectory
from fedgpt2.run.ledger.stop_losses import read_stop_losses, store_stop_loss
from fedgpt2.validator.plan.schedule import Position
from fedgpt2.validator.round_state import RoundState
from fedgpt2.validator.step.training_state import Training

_SAMPLE_SECONDS = 60.0  # between two texts that the model writes, if the device could train meanwhile
_SAMPLE_SHARE = 0.01  # of the time, at most


@dataclass(frozen=True, kw_only=True)
class ValidationLoss:
    """Measures the present weights on the validation set. It refers to the training state, so do not keep it."""

    config: ValidatorConfig
    training: Training
    corpus: DataSet
    report: Batch  # the validation set

    def initial(self, stop: Stop | None = None) -> float | None:
        """Return the loss before the first step. A trained model's weights compete for the export. Blocking."""
        if not len(self.report):
            return None
        if self.training.best and self.config.model.init:
            return self.training.best.begin(self.report, stop)
        return self.training.evaluation.loss(self.report, stop)

    async def add_to(self, record: RoundRecord, now: RoundState, at: Position, stop: Stop) -> RoundRecord:
        """Return `record` with the loss after its round, and keep the weights if they are the best. Raises Stopped."""
        training = self.training
        if best := training.best:
            loss, state = await now.work("evaluate", best.compare, at, self.report, training.optimizer.steps, stop)
            await now.work("evaluate", best.keep, state)
        else:
            loss = await now.work("evaluate", training.evaluation.loss, self.report, stop)
        bits = self.corpus.tokenizer.bits_per_byte(loss, self.report.targets)
        return structs.replace(record, val_loss=loss, val_bits_per_byte=bits)

    @property
    def has_recent_sample(self) -> bool:
        """Whether the model has written so lately that a device which could train should not spend time on that."""
        return time.monotonic() < self.training.evaluation.next_sample

    async def add_sample(self, record: RoundRecord, now: RoundState) -> RoundRecord:
        """Return `record` with a text that the model writes."""
        evaluation = self.training.evaluation
        began = time.monotonic()
        sample = await now.work("evaluate", evaluation.sample, self.corpus.tokenizer, self.report)
        evaluation.next_sample = began + max(_SAMPLE_SECONDS, (time.monotonic() - began) / _SAMPLE_SHARE)
        return structs.replace(record, sample=sample)

    async def at_end(self, directory: RunDirectory, tokens: int, stop: Stop, observer: Observer) -> None:
        """Evaluate the last weights, after so many `tokens`, and let them compete for the best, unless they have.

        If their average was the better in the last evaluation, only that is measured.
        Call it after they are saved, so that a second Ctrl-C loses nothing. It does not count towards
        `--run.patience`. Raises Stopped if the signal is repeated.
        """
        training = self.training
        best = training.best
        ledger = directory.ledger
        last = await off_loop(lambda: next(ledger.newest(), None)) if len(self.report) else None
        if last is None or last.val_loss is not None or last.round in await off_loop(read_stop_losses, ledger):
            return
        if best and best.evaluated_tokens == tokens:  # the rounds since were void
            return
        if best is None and stop.is_set():  # the loss would decide nothing, so nobody should wait for it
            return
        hint = " (Ctrl-C skips that and the export)" if stop.is_set() else ""
        observer.announce(f"round {last.round} is saved; evaluating its weights{hint}")
        # The lead of the average grows with the steps, so nobody should wait for the loss of the other weights.
        is_averaged = bool(best and best.prefers_average)
        if best:
            at = Position(last.round, tokens)
            if is_averaged:
                loss, state = await off_loop(best.compare_average, at, self.report, stop.repeated)
            else:
                loss, state = await off_loop(best.compare, at, self.report, training.optimizer.steps, stop.repeated)
            await off_loop(best.keep, structs.replace(state, later=max(0, state.later - 1)))
            await off_loop(directory.save_last, training, self.config.checkpoint.keep, again=True)
        else:
            loss = await off_loop(training.evaluation.loss, self.report, stop.repeated)
        await off_loop(store_stop_loss, ledger, last.round, loss)
        weights = "averaged weights" if is_averaged else "weights"
        observer.announce(f"the {weights} after round {last.round} have a validation loss of {loss_text(loss)}")
        observer.evaluated_at_stop(last.round, loss)
