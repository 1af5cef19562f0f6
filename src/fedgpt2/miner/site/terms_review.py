"""Show a site's owner the terms of a run, and how their records are read under them. Nothing of it is ever sent."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass

from fedgpt2.config.privacy import DELTA
from fedgpt2.data.packing.examples import Example
from fedgpt2.data.sites.record_rows import TOO_MANY, Fitted, RowMaker
from fedgpt2.data.sites.sealed_set import PERSON, Unit
from fedgpt2.data.sites.terms import NO_LISTED, UNLISTED, RunTerms
from fedgpt2.errors import printable
from fedgpt2.miner.site.sealing import OwnSet
from fedgpt2.model.chat.messages import Chat
from fedgpt2.protocol.sites import Terms
from fedgpt2.reporting.observe.formatting import count, many
from fedgpt2.terminal import escaped
from fedgpt2.training.privacy.assumption import assumption

QUOTING = ("answers", "example")
_MOST_ANSWERS = 200  # that are counted; more are no labels
_FEW_UNITS = 20  # which the noise of the count hides
_EXAMPLES = 2
_EXCERPT = 120  # characters of each message of an example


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
        unit = "person, as the host demands" if terms.persons else "record, or for each person with --data.person"
        protection = f"ε = {terms.epsilon:g} and δ = {DELTA:g} for each {unit}"
    parts = {
        "task": escaped(terms.task),
        "model": f"{printable(terms.title)} ({parameters} parameters), {trained}",
        "text": f"{tokenizer}, and {rendering}",
        "members": _members(terms),
        "length": _length(terms),
        "privacy": protection,
        "shared noise": assumption(terms),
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

    own: OwnSet
    fitted: Mapping[bytes, Sequence[Fitted]]  # by the key of their unit

    @classmethod
    def of(cls, own: OwnSet, run: RunTerms, seq_len: int) -> "Review":
        """Render and tokenise all records, in rows of at most `seq_len` tokens. Blocking. Raises ChatTemplateError."""
        maker = RowMaker(run.manifest, run.tokenizer, run.terms, seq_len=seq_len, vocab_size=run.model.vocab_size)
        with closing(maker):
            return cls(own, {unit.key: maker.of_unit(unit.records) for unit in own.sealed.units})

    @property
    def noun(self) -> str:
        """What a unit is called."""
        return self.own.sealed.noun

    def rows_of(self, unit: Unit) -> list[Example]:
        """Return the rows of all records of a unit."""
        return [row for each in self.fitted.get(unit.key, ()) for row in each.rows]

    def usable(self, *, held_out: bool = False) -> list[Unit]:
        """Return the units of one side that have a row to learn."""
        return [unit for unit in self.own.sealed.side(held_out=held_out) if self.rows_of(unit)]

    def misfit(self) -> str:
        """Say why a run would be of no use for most records; empty if it would be."""
        records = self._all()
        causes = Counter(each.left_out or NO_LISTED for each in records if each.left_out or NO_LISTED in each.remarks)
        del causes[TOO_MANY]
        if 2 * causes.total() > len(records):
            cause, number = causes.most_common(1)[0]
            return (
                f"{number:,} of your {many(len(records), 'record')} {escaped(cause)}; check that this is the right "
                "file, and name its columns with --data.column QUESTION,ANSWER"
            )
        if self.noun == "file" and len(records) < _FEW_UNITS:
            return (
                f"the noise would drown {many(len(records), 'file')}; a text file is one record, "
                "unless --data.record line or --data.record paragraph says that each of these is about somebody else"
            )
        return ""

    def counts(self) -> str:
        """Say how many units train, and how many are held out."""
        training = self.usable()
        sizes = [sum(bool(each.rows) for each in self.fitted[unit.key]) for unit in training]
        each = f" with {sum(sizes):,} records (up to {max(sizes):,} each)" if sizes and self.noun == PERSON else ""
        return f"{many(len(training), self.noun)}{each} can train, and {len(self.usable(held_out=True)):,} are held out"

    def lines(self) -> list[tuple[str, str]]:
        """Return all that the owner should know, each line with its subject. Those of `QUOTING` quote records."""
        records = self._all()
        of_files = self.own.report.lines()
        left_out = counted((each.place, each.left_out) for each in records if each.left_out)
        remarks = counted((each.place, remark) for each in records if each.rows for remark in each.remarks)
        shown = [each for each in records if each.rows] or records
        texts = [("answers", _answers(records)), *(("example", _example(each.content)) for each in shown[:_EXAMPLES])]
        lines = [
            *((subject, of_files.get(subject, "")) for subject in ("format", "unread", "changed")),
            ("units", self.counts()),
            *texts,
            *(("left out", line) for line in left_out.values()),
            *(("note", line) for line in remarks.values()),
        ]
        return [(subject, escaped(line)) for subject, line in lines if line]

    def _all(self) -> list[Fitted]:
        return [each for records in self.fitted.values() for each in records]


def counted(findings: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Return a sentence for each kind of finding at some places, such as "3 of your records (such as line 7) …"."""
    places: defaultdict[str, list[str]] = defaultdict(list)
    for place, what in findings:
        places[what].append(place)
    firsts = {what: min(found, key=lambda each: (len(each), each)) for what, found in places.items()}
    return {
        what: f"{len(places[what]):,} of your records {f'(such as {first}) ' * bool(first)}{what}"
        for what, first in firsts.items()
    }


def _answers(records: Sequence[Fitted]) -> str:
    """Count the last answers, if they are so few that they are labels."""
    chats = [(each.content, each.left_out) for each in records if isinstance(each.content, Chat)]
    answers = Counter((chat.messages[-1].content[:40], left_out == UNLISTED) for chat, left_out in chats)
    if len(answers) > min(_MOST_ANSWERS, answers.total() / 2):
        return f"{len(answers):,} different ones"
    return ", ".join(
        f"{answer!r} {times:,}{' (not listed)' * is_unlisted}" for (answer, is_unlisted), times in answers.most_common()
    )


def _example(content: str | Chat) -> str:
    def excerpt(text: str) -> str:
        return repr(text if len(text) <= _EXCERPT else f"{text[:_EXCERPT]}…")

    if isinstance(content, str):
        return f"plain text {excerpt(content)}"
    said = [each for each in content.messages if each.role != "system"]
    return ", ".join(f"{each.role} {excerpt(each.content)}" for each in said[-2:])
