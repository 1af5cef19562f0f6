"""Show a site's owner the terms of a run, and how their rows are read under them. Nothing of it is ever sent."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from fedgpt2.config.privacy import DELTA
from fedgpt2.data.formats.open_file import Document
from fedgpt2.data.sites.protected_rows import Unit, Units
from fedgpt2.data.sites.terms import NO_LISTED, UNLISTED, Prepared, RunTerms, counted, prepare
from fedgpt2.errors import printable
from fedgpt2.model.chat.messages import Chat
from fedgpt2.protocol.sites import Terms
from fedgpt2.reporting.observe.formatting import count, many
from fedgpt2.terminal import escaped

_MOST_ANSWERS = 200  # that are counted; more are no labels
_FEW_UNITS = 20  # which the noise of the count hides
_EXAMPLES = 2
_EXCERPT = 120  # characters of each message of an example
_MANY_MERGED = 0.1  # of the rows


def terms_lines(run: RunTerms, heading: str) -> list[str]:
    """Describe all that a site agrees to."""
    terms = run.terms
    manifest = run.manifest
    lora = run.model.lora
    trained = f"adapters of rank {lora.rank} on the base {lora.base[:8]}" if lora else "all of its weights"
    parameters = count(run.model.without_lora().spec().parameters)
    tokenizer = f"tokeniser {manifest.own_tokenizer.digest[:8]}" if manifest.own_tokenizer else "GPT-2's tokeniser"
    if manifest.added_tokens:
        tokenizer += f" with the added tokens {_listed([repr(each.content) for each in manifest.added_tokens])}"
    template = manifest.template
    rendering = f"template {template.digest()[:8]}" if template and not template.built_in else "the plain chat template"
    protection = "none, so the host can read your rows"
    if terms.epsilon is not None:
        unit = "person, as the host demands" if terms.persons else "row, or for each person with --data.person"
        protection = f"ε = {terms.epsilon:g} and δ = {DELTA:g} for each {unit}"
    parts = {
        "task": escaped(terms.task),
        "model": f"{printable(terms.title)} ({parameters} parameters), {trained}",
        "text": f"{tokenizer}, and {rendering}",
        "members": _members(terms),
        "length": _length(terms),
        "privacy": protection,
        "system message": escaped(terms.system),
        "answers": _listed(terms.answers),
        "code": run.code,
    }
    return [heading, *(f"  {name}: {text}" for name, text in parts.items() if text)]


def members_line(terms: Terms) -> str:
    """Say who takes part after a change."""
    return f"the members have changed, and are now: {_members(terms)}"


def _members(terms: Terms) -> str:
    return ", ".join(printable(f"{name} ({hotkey[:8]})" if name else hotkey[:8]) for hotkey, name in terms.members)


def _length(terms: Terms) -> str:
    if terms.epochs:
        epochs = f"{terms.epochs:g} epoch{'s' * (terms.epochs != 1)}"
        return epochs if terms.epsilon is None else f"at most {epochs}"
    if terms.tokens:
        return f"{terms.tokens:,} tokens"
    return many(terms.rounds, "round") if terms.rounds else "not fixed"


def _listed(texts: Sequence[str]) -> str:
    return escaped(", ".join(texts))


@dataclass(frozen=True)
class Review:
    """A site's units as one run reads them."""

    units: Units
    rows: Mapping[bytes, Sequence[Prepared]]  # by the key of their unit

    @classmethod
    def of(cls, units: Units, run: RunTerms, seq_len: int) -> "Review":
        """Render and tokenise all rows, in at most `seq_len` tokens. Blocking. Raises ChatTemplateError."""
        whole = prepare([row for unit in units.all for row in unit.rows], run.manifest, run.tokenizer, run.terms)
        rows = (each.fitted(seq_len, run.model.vocab_size) for each in whole)
        return cls(units, {unit.key: [next(rows) for _ in unit.rows] for unit in units.all})

    def usable(self, *, held_out: bool = False) -> list[Unit]:
        """Return the units of one side that have a row to learn."""
        side = (unit for unit in self.units.all if unit.is_held_out is held_out)
        return [unit for unit in side if any(not row.left_out for row in self.rows[unit.key])]

    def misfit(self) -> str:
        """Say why a run would be of no use for most rows; empty if it would be."""
        rows = self._all()
        causes = Counter(row.left_out or NO_LISTED for row in rows if row.left_out or NO_LISTED in row.remarks)
        if 2 * causes.total() > len(rows):
            cause, number = causes.most_common(1)[0]
            found = f"{number:,} of your {many(len(rows), 'row')} {escaped(cause)}"
        elif 2 * len(self.units.all) < len(rows) and not self.units.are_persons and len(self.units.all) < _FEW_UNITS:
            found = f"your {len(rows):,} rows have only {many(len(self.units.all), 'different question')}"
        else:
            return ""
        return f"{found}; check that this is the right file, and name its columns with --data.column QUESTION,ANSWER"

    def counts(self) -> str:
        """Say how many units train, and how many are held out."""
        training = self.usable()
        held_out = len(self.usable(held_out=True))
        if not self.units.are_persons:
            return f"{many(len(training), 'different row')} can train, and {held_out:,} are held out"
        sizes = [sum(not row.left_out for row in self.rows[unit.key]) for unit in training]
        each = f" with {sum(sizes):,} rows (up to {max(sizes):,} each)" if sizes else ""
        return f"{many(len(training), 'person')}{each} can train, and {held_out:,} are held out"

    def lines(self) -> list[tuple[str, str]]:
        """Return all that the owner should know, each line with its subject."""
        rows = self._all()
        of_files = self.units.account.lines()
        left_out = counted((row.content, row.left_out) for row in rows if row.left_out)
        remarks = counted((row.content, remark) for row in rows if not row.left_out for remark in row.remarks)
        shown = [row for row in rows if not row.left_out] or rows
        lines = [
            *((subject, of_files.get(subject, "")) for subject in ("format", "unread", "changed")),
            ("rows", self.counts()),
            ("merged", self._merged()),
            ("answers", _answers(rows)),
            *(("example", _example(row.content)) for row in shown[:_EXAMPLES]),
            *(("left out", line) for line in left_out.values()),
            *(("note", line) for line in remarks.values()),
        ]
        return [(subject, escaped(line)) for subject, line in lines if line]

    def _all(self) -> list[Prepared]:
        return [row for rows in self.rows.values() for row in rows]

    def _merged(self) -> str:
        if self.units.are_persons:
            return ""
        shared = [len(unit.rows) for unit in self.units.all if len(unit.rows) > 1]
        if sum(shared) - len(shared) <= _MANY_MERGED * len(self._all()):
            return ""
        return (
            f"{sum(shared):,} of your rows share {many(len(shared), 'question')}; all rows with one question are "
            "clipped together, and count as one"
        )


def _answers(rows: Sequence[Prepared]) -> str:
    """Count the last answers, if they are so few that they are labels."""
    chats = [(row.content, row.left_out) for row in rows if isinstance(row.content, Chat)]
    answers = Counter((chat.messages[-1].content[:40], left_out == UNLISTED) for chat, left_out in chats)
    if len(answers) > min(_MOST_ANSWERS, answers.total() / 2):
        return f"{len(answers):,} different ones"
    return ", ".join(
        f"{answer!r} {times:,}{' (not listed)' * is_unlisted}" for (answer, is_unlisted), times in answers.most_common()
    )


def _example(content: Document) -> str:
    def excerpt(text: str) -> str:
        return repr(text if len(text) <= _EXCERPT else f"{text[:_EXCERPT]}…")

    if isinstance(content, str):
        return f"plain text {excerpt(content)}"
    said = [each for each in content.messages if each.role != "system"]
    return ", ".join(f"{each.role} {excerpt(each.content)}" for each in said[-2:])
