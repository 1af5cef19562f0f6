"""A model's answers beside the expected ones: the result of `evaluate --answers`."""

import math
import os
import statistics
import unicodedata
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from fedgpt2.api.result_tables import table_path, write_table
from fedgpt2.terminal import escaped

COLUMNS = ("question", "expected", "given", "right")
_SHOWN = 3  # wrong answers
_SHOWN_CHARACTERS = 200  # of each text
_FEW_QUESTIONS = 30  # with fewer, the standard error understates the doubt, and is even 0 if all are right
_LONG_WORDS = 12  # so long an answer can be worded in many ways
_LONG_CHARACTERS = 100  # the same in a script without spaces


@dataclass(frozen=True)
class Answer:
    """A model's answer to one question, without its reasoning and without white space at its ends."""

    question: str
    """The message before the answer."""
    expected: str
    """The answer in the data set."""
    given: str
    """The model's answer."""
    trained: bool = False
    """Whether the model's run, or one before it, has trained on this question."""
    cut: bool = field(default=False, kw_only=True)
    """Whether the model had not ended its answer at the limit of tokens."""

    @property
    def right(self) -> bool:
        """Whether both answers are exactly the same text, and the model's is whole."""
        return not self.cut and unicodedata.normalize("NFC", self.given) == unicodedata.normalize("NFC", self.expected)


@dataclass(frozen=True, repr=False)
class Answers:
    """A model's answers to the questions of a data set. `print` shows the report of `fedgpt2 evaluate --answers`."""

    model: str
    """The name of the model."""
    rows: Sequence[Answer]
    """All answers, in the order of the data set."""
    baseline: "Answers | None" = None
    """The answers of the base model, or of the one that `baseline` names, to the same questions."""
    place: str = field(default="", kw_only=True)  # where the questions are from, such as "in test.csv"

    @property
    def share(self) -> float:
        """The share of right answers, from 0 to 1."""
        return statistics.fmean(row.right for row in self.rows)

    @property
    def stderr(self) -> float:
        """The standard error of `share`."""
        return _standard_error([row.right for row in self.rows])

    @property
    def unseen(self) -> "Answers | None":
        """The same for the questions that were not trained on; None unless there are both kinds."""
        rows = [row for row in self.rows if not row.trained]
        if len(rows) in (0, len(self.rows)):
            return None
        return Answers(self.model, rows, self.baseline and self.baseline.unseen, place=self.place)

    @property
    def wrong(self) -> list[Answer]:
        """The answers that are not right."""
        return [row for row in self.rows if not row.right]

    def write(self, out: str | os.PathLike[str]) -> None:
        """Write all questions with the expected and the given answers to a file, `.csv` or `.jsonl`."""
        table = [_fields(row) for row in self.rows]
        if self.baseline:
            for fields, other in zip(table, self.baseline.rows, strict=True):
                fields |= {"baseline_given": other.given, "baseline_right": other.right}
        write_table(table_path(out, COLUMNS), table)

    def summary(self) -> dict[str, Any]:
        """Return the figures and a few wrong answers, as `--json` prints them."""
        return {
            "model": self.model,
            "questions": len(self.rows),
            "right": len(self.rows) - len(self.wrong),
            "share": self.share,
            "stderr": self.stderr,
            "trained": sum(row.trained for row in self.rows),
            "unseen": self.unseen and self.unseen.summary(),
            "some_wrong": [_fields(row) for row in self._examples()],
            "baseline": self.baseline and self.baseline.summary(),
        }

    def __repr__(self) -> str:
        return "\n".join(map(escaped, self._lines()))  # so that a notebook shows the report, too

    def _lines(self) -> Iterator[str]:
        yield f"{len(self.rows):,} question{'s' * (len(self.rows) != 1)} {self.place}".strip()
        yield self._score("exactly right")
        if unseen := self.unseen:
            yield Answers("on its training rows", [row for row in self.rows if row.trained])._score("  trained")
            yield Answers("on the others", unseen.rows)._score("  unseen")
        elif self.rows[0].trained:
            yield "The model was trained on all of these questions."
        if self.baseline:
            yield self.baseline._score("baseline")
            # Both have had the same questions, so this error is smaller than their two errors suggest.
            gains = [own.right - other.right for own, other in zip(self.rows, self.baseline.rows, strict=True)]
            yield f"{'difference':13} {100 * statistics.fmean(gains):+6.1f} ± {100 * _standard_error(gains):.1f} points"
        if len(self.rows) < _FEW_QUESTIONS:
            low, high = _wilson_interval(self.share, len(self.rows))
            yield f"With so few questions, the true share may be anywhere from {100 * low:.0f} to {100 * high:.0f} %."
        long = sum(_is_long(row.expected) for row in self.rows)
        if 4 * long >= len(self.rows):
            yield ""
            yield f"Exact matches mean little for long answers, and {long:,} of the expected ones are long."
            yield "Read the answers (--out answers.csv), and compare the models by their loss."
        if examples := self._examples():
            yield ""
            yield f"wrong answers ({len(examples)} of {len(self.wrong):,}):"
        for row in examples:
            yield f"  {_shortened(row.question)}"
            yield f"    expected  {_shortened(row.expected)}"
            yield f"    given     {_shortened(row.given)}{' (cut)' * row.cut}"

    def _score(self, title: str) -> str:
        right = f"{len(self.rows) - len(self.wrong):,} of {len(self.rows):,}"
        return f"{title:13} {100 * self.share:6.1f} ± {100 * self.stderr:.1f} %  ({right})  {self.model}"

    def _examples(self) -> list[Answer]:
        """Return a few wrong answers, evenly spaced, since a file is often sorted by its answers."""
        wrong = self.wrong
        count = min(_SHOWN, len(wrong))
        return [wrong[number * len(wrong) // count] for number in range(count)]


def _fields(row: Answer) -> dict[str, str | bool]:
    return {name: getattr(row, name) for name in COLUMNS}


def _standard_error(values: Sequence[int]) -> float:
    return statistics.pstdev(map(int, values)) / math.sqrt(len(values))


def _wilson_interval(share: float, count: int) -> tuple[float, float]:
    """Return the 95 % confidence interval of a share (Wilson, 1927, https://doi.org/10.1080/01621459.1927.10502953)."""
    prior = 1.96**2 / count
    middle = (share + prior / 2) / (1 + prior)
    reach = math.sqrt(prior * share * (1 - share) + prior**2 / 4) / (1 + prior)
    return max(0.0, middle - reach), min(1.0, middle + reach)


def _is_long(answer: str) -> bool:
    return len(answer.split()) > _LONG_WORDS or len(answer) > _LONG_CHARACTERS


def _shortened(text: str) -> str:
    if not text:
        return "(nothing)"
    return text if len(text) <= _SHOWN_CHARACTERS else f"{text[:_SHOWN_CHARACTERS]}…"
