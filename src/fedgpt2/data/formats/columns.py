"""Find the column with the text, or the columns with a conversation, among those of a file's records."""

import re
from collections.abc import Iterable, Sequence
from statistics import fmean

from fedgpt2.data.formats import layouts
from fedgpt2.data.formats.open_file import AS_TEXT, OpenFile
from fedgpt2.data.formats.record_values import Columns, first_named, is_missing
from fedgpt2.data.formats.split_column import names_sides
from fedgpt2.errors import Remedy, UnreadableTextError

SAMPLE_ROWS = 200  # records by which the column is chosen
USUAL_NAMES = ("content", "text")
_LEAST_CHARACTERS = 20  # of prose, on average
_DWARFED = 4  # a column is not advised beside a nested one that is so many times as large
_MOST_TRIED = 3  # columns
# Words in the names of columns
_ASKING = {
    *(*layouts.QUESTIONS, "q", "questions", "request", "message", "context", "passage", "system"),
    *("frage", "pregunta"),
}
_RESULTS = (*layouts.ANSWERS, "reply", "summary", "label", "intent", "class", "category", "sentiment")  # of a text
_ANSWERING = {*layouts.ANSWERS, "a", "answers", "reply", "summary", "antwort", "respuesta", "réponse"}
_AS_PLAIN = "learn only the text with {}"
_AS_ANSWERS = "read them as question and answer with {}"
_GOOD = {"chosen", "preferred", "accepted", "good", "better", "best", "correct", "positive", "winner"}
_BAD = {"rejected", "reject", "dispreferred", "bad", "worse", "worst", "wrong", "incorrect", "negative", "loser"}


def find_layout(file: OpenFile, columns: Columns) -> layouts.Layout | layouts.Turns | None:
    """Return the layout of conversations that `--data.column` names, or that the columns have; tell it to `file`.

    Raises UnreadableTextError if they could mean something else too.
    """
    layout: layouts.Layout | layouts.Turns | None
    if file.config.column:
        layout = layouts.named_layout(file.config.column, columns)
    else:
        layout = layouts.turns_of(columns) or layouts.layout_of(columns)
        if isinstance(layout, layouts.Layout):
            _check_layout(file, layout, columns)
    if layout is None:
        return None
    file.further_rules = True
    if isinstance(layout, layouts.Layout):
        layout = layouts.with_reasoning(layout, columns, file.rules.template, is_named=bool(file.config.column))
        file.has_reasoning |= bool(layout.reasoning)
        if file.rules.rows_apart and "label" in map(str.lower, layout.marks):  # the other rows have decided that
            raise UnreadableTextError(
                f"{file.name}: a protected site does not guess whether the column label marks bad answers; if it "
                "does, name it weight, and otherwise delete it"
            )
    shown = layout.text_columns if isinstance(layout, layouts.Layout) else layout.columns
    file.layouts.setdefault(" + ".join(shown))
    return file.adapted(layout)


def may_have_answers(names: Iterable[str]) -> bool:
    """Whether the names of a table's columns leave it open that its text is more than plain text."""
    return bool(first_named(names, (*_RESULTS, *layouts.CHOSEN, *layouts.LISTS)))


def _check_layout(file: OpenFile, layout: layouts.Layout, columns: Columns) -> None:
    """Raise UnreadableTextError if a column beside the `layout` may be a part of it, or may rule rows out."""
    named = [*(name for name, _ in layout.roles), *filter(None, (layout.reasoning, layout.answer))]
    texts = [name for name in columns if name.lower() in USUAL_NAMES and _strings(columns[name])]
    if texts and layout.answer:
        beside = [*named[:-1], texts[0], named[-1]]
        raise UnreadableTextError(
            f"{file.name}: has both {texts[0]} and {' + '.join(named)}",
            remedies=[
                Remedy("column", ",".join(named), _AS_ANSWERS),
                Remedy("column", ",".join(beside), "add the text to the question with {}"),
                Remedy("column", texts[0], _AS_PLAIN),
            ],
        )
    if label := layouts.doubtful_label(layout, columns):
        raise UnreadableTextError(
            f"{file.name}: the column {label} may hold classes, or mark bad answers; if it marks them, name it weight",
            remedies=[Remedy("column", ",".join(named), "learn all rows with {}")],
        )


def check_one_reading(file: OpenFile, columns: Columns) -> None:
    """Raise UnreadableTextError if a table that has no usual layout has a text, and perhaps the answer to it.

    For a protected site, that may be any further column but an id: a run on the wrong reading would spend its budget.
    """
    filled = [name for name, values in columns.items() if not all(map(is_missing, values))]
    answer = first_named(filled, _RESULTS)
    system = first_named(filled, layouts.SYSTEM)
    if file.rules.rows_apart and not answer:
        known = (system, *_candidates(columns), *(name for name in filled if names_sides(name, columns[name])))
        answer = next((name for name in reversed(filled) if name not in known and "id" not in _words(name)), "")
    texts = [name for name in _candidates(columns) if name not in (answer, system)] if answer else []
    if len(texts) == 1:
        pair = ",".join(filter(None, (system, texts[0], answer)))
        raise UnreadableTextError(
            f"{file.name}: has {texts[0]} and {answer}",
            remedies=[Remedy("column", pair, _AS_ANSWERS), Remedy("column", texts[0], _AS_PLAIN)],
        )


def choose_column(file: OpenFile, columns: Columns, *, binary: bool = False) -> str:
    """Choose `--data.column`, else the column with a usual name, else the only one with prose; tell it to `file`.

    Raises UnreadableTextError, with the names to choose from, unless exactly one fits. `binary`: the file is no text.
    """
    wanted = file.config.column
    if not wanted and not binary:
        check_one_reading(file, columns)
    fitting = [name for name in columns if name == wanted] if wanted else _candidates(columns)
    if len(fitting) == 1:
        file.columns.setdefault(fitting[0])
        return fitting[0]
    longest = sorted(
        fitting or filter(lambda name: _strings(columns[name]), columns), key=lambda name: -_size(columns[name])
    )
    # A title or an id is no substitute for the nested values that make up most of a record.
    nested = [_size(values) for values in columns.values() if any(isinstance(each, dict | list) for each in values)]
    min_size = max(nested, default=0) / _DWARFED
    longest = [name for name in longest if not _is_bad(name) and _size(columns[name]) >= min_size]
    likely = [name for name in longest if name.lower() == wanted.lower()] + longest[:_MOST_TRIED]
    remedies = [Remedy("column", name, "choose one with {}") for name in likely]
    if fitting:
        if pair := _question_and_answer(fitting):
            remedies.append(Remedy("column", ",".join(pair), _AS_ANSWERS))
        raise UnreadableTextError(f"{file.name}: text in {', '.join(fitting)[:300]}", remedies=remedies)
    raise UnreadableTextError(
        f"{file.name}: no text column{wanted and ' '}{wanted}, it has {', '.join(columns)[:300] or 'none'}",
        remedies=remedies if binary else [*remedies, AS_TEXT],
    )


def _question_and_answer(names: Sequence[str]) -> list[str]:
    """Return the columns of a prompt and then that of its answer; none if the names leave the answer in doubt."""
    usable = [name for name in names if not _is_bad(name)]
    stems = {re.sub(r"(\d+|[\W_][ab])$", "", name.lower()) or name for name in usable}  # a bare number is a place
    if len(stems) < len(usable):
        return []  # alternatives, such as response_a and response_b
    answers = [name for name in usable if _words(name) & (_ANSWERING | _GOOD)]
    answers = answers or [name for name in usable if not _words(name) & _ASKING]
    if len(usable) == 2 and not any(_words(name) & (_ASKING | _ANSWERING | _GOOD) for name in usable):
        return usable
    prompt = [name for name in usable if name not in answers]
    if len(prompt) > 1 and not all(_words(name) & _ASKING for name in prompt):
        return []  # one may be an explanation, which would give the answer away
    return prompt + answers if prompt and len(answers) == 1 else []


def _words(name: str) -> set[str]:
    return {*re.split(r"[\W\d_]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).lower())}


def _is_bad(name: str) -> bool:
    return name.lower() in layouts.REJECTED or bool(_words(name) & _BAD)


def _strings(values: Sequence[object]) -> list[str]:
    return [each for each in values if isinstance(each, str) and each]


def _size(values: Sequence[object]) -> int:
    return len(str(values))


def _candidates(columns: Columns) -> list[str]:
    texts = {name: _strings(values) for name, values in columns.items()}
    usual = [name for name in columns if name.lower() in USUAL_NAMES]
    if usual or len(columns) == 1:
        return [name for name in usual if texts[name]] or usual or list(columns)
    prose = [name for name, values in texts.items() if values and _is_prose(values)]
    largest = max(columns, key=lambda name: _size(columns[name]), default=None)
    return prose if len(prose) > 1 or prose == [largest] else []  # not a title beside a list of paragraphs


def _is_prose(values: Sequence[str]) -> bool:
    """Whether most values have several words, or a script that may have no spaces, unlike ids, dates and URLs."""
    wordy = sum(len(value.split(maxsplit=2)) > 2 or not value.isascii() for value in values)
    return (
        2 * wordy >= len(values) and fmean(len(value.encode(errors="replace")) for value in values) >= _LEAST_CHARACTERS
    )
