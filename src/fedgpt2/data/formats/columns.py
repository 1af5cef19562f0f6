"""Find the column with the text, or the columns with a conversation, among those of a file's records."""

import re
from collections.abc import Iterable, Sequence

from fedgpt2.config import DataSource
from fedgpt2.data.formats import column_advice, layout_choice, layouts, likely_answers
from fedgpt2.data.formats.column_advice import AS_ANSWERS, AS_PLAIN
from fedgpt2.data.formats.column_names import (
    ANSWERS,
    CHOSEN,
    LISTS,
    QUESTIONS,
    REJECTED,
    RESULTS,
    SYSTEM,
    USUAL_NAMES,
    words_in,
)
from fedgpt2.data.formats.column_paths import listed
from fedgpt2.data.formats.layout_checks import check_layout
from fedgpt2.data.formats.open_file import AS_TEXT, OpenFile
from fedgpt2.data.formats.own_words import Wording
from fedgpt2.data.formats.record_values import (
    Columns,
    first_named,
    given,
    is_missing,
    is_prose,
    parsed,
    strings_in,
)
from fedgpt2.data.formats.split_column import names_sides
from fedgpt2.errors import Remedy, UnreadableTextError

SAMPLE_ROWS = 200  # records by which the column is chosen
_SAMPLE_CHARACTERS = 1 << 19  # a sample with fewer records has as many, unless it is the whole file
_DWARFED = 4  # a column is not advised beside a nested one that is so many times as large
_MOST_TRIED = 3  # columns
# Words in the names of columns
_ASKING = {
    *(*QUESTIONS, "q", "questions", "request", "message", "context", "passage", "system"),
    *("frage", "pregunta"),
}
_ANSWERING = {*ANSWERS, "a", "answers", "reply", "summary", "antwort", "respuesta", "réponse"}
_GOOD = {"chosen", "preferred", "accepted", "good", "better", "best", "correct", "positive", "winner"}
_BAD = {"rejected", "reject", "dispreferred", "bad", "worse", "worst", "wrong", "incorrect", "negative", "loser"}


def find_layout(
    file: OpenFile, columns: Columns, *, has_only_text: bool = False
) -> layouts.Layout | layouts.Turns | None:
    """Return the layout of conversations that the settings name, or that the columns have; tell it to `file`.

    Raises UnreadableTextError if they could mean something else too. `has_only_text`: the format knows no lists.
    """
    layout: layouts.Layout | layouts.Turns | None
    if file.config.has_wording:
        layout = layout_choice.worded_layout(_wordings(file, columns, has_only_text=has_only_text), columns)
    elif file.config.column:
        layout = layout_choice.named_layout(file.config.column, columns)
    else:
        layout = _detected(file, columns)
    if layout is None:
        return None
    file.further_rules = True
    if isinstance(layout, layouts.Layout):
        others = detectable(file, columns)
        layout = layout_choice.with_reasoning(layout, others, file.rules.template, is_named=bool(file.config.wanted))
        file.has_reasoning |= bool(layout.reasoning)
    shown = layout.text_columns if isinstance(layout, layouts.Layout) else layout.columns
    file.layouts.setdefault(" + ".join(shown))
    return file.adapted(layout)


def without_person(config: DataSource, columns: Columns) -> Columns:
    """Return the columns among which a text or an answer may be detected: all but that of `--data.person`."""
    person = config.person_column.strip().casefold()
    if not person or config.wanted:
        return columns

    def holds_person(name: str) -> bool:
        return person == name or (person.startswith(f"{name}.") and name not in LISTS)

    return {name: values for name, values in columns.items() if not holds_person(name.strip().casefold())}


def detectable(file: OpenFile, columns: Columns) -> Columns:
    """Return the columns among which the text or the answer of a file may be detected."""
    return without_person(file.config, columns) if file.rules.rows_apart else columns


def may_have_answers(names: Iterable[str]) -> bool:
    """Whether the names of a table's columns leave it open that its text is more than plain text."""
    names = [*names]
    # Without tests, a `code` is more often that of a country or a product.
    has_tests = any(words_in(name) & {"test", "tests"} for name in names)
    programs = likely_answers.PROGRAMS if has_tests else ()
    return bool(first_named(names, (*RESULTS, *CHOSEN, *LISTS, *programs, "answers", "answerkey", "choices")))


def _detected(file: OpenFile, columns: Columns) -> layouts.Layout | layouts.Turns | None:
    """Return the usual layout of these columns; None for plain text. Raises UnreadableTextError."""
    with_ids = columns  # the id of a person may be that of the conversation too
    columns = detectable(file, columns)
    layout = layout_choice.turns_of(with_ids) or layout_choice.layout_of(columns)
    if isinstance(layout, layouts.Layout):
        check_layout(file, layout, columns)
    if layout:
        return layout
    sizes = [(len(values), _size(values)) for values in columns.values()]
    may_go_on = any(rows >= SAMPLE_ROWS or size >= _SAMPLE_CHARACTERS for rows, size in sizes)
    if may_go_on and (turns := layout_choice.turns_of(with_ids, min_roles=1)):  # its rows may be sorted by role
        return turns
    texts = [name for name in columns if name.lower() in USUAL_NAMES]
    remedies = column_advice.proposals(columns, only_prompts=file.rules.only_prompts)
    if not texts:
        lists = [name for name, values in columns.items() if layout_choice.holds_roleless(name, values)]
        remedies += [
            Remedy("column", name, "if it has questions and answers in turn, read it with {}") for name in lists
        ]
    if not remedies and not file.rules.only_prompts and len(plain := texts or _prose(columns)) < 2:
        texts = plain
        remedies = likely_answers.beside_text(columns, "".join(plain))
    if remedies:
        remedies += [Remedy("column", name, AS_PLAIN) for name in texts]
        raise UnreadableTextError(f"{file.name}: has no usual layout, but {listed(columns)}", remedies=remedies)
    return None


def _wordings(file: OpenFile, columns: Columns, *, has_only_text: bool) -> tuple[Wording, Wording]:
    """Return `--data.question` and `--data.answer` for these columns. Raises UnreadableTextError if they do not fit."""
    config = file.config
    if not config.question or not (config.answer or file.rules.only_prompts):
        lacking = "answer" if config.question else "question"
        values = [remedy.settings[lacking] for remedy in column_advice.proposals(columns)]
        raise UnreadableTextError(
            f"{file.name}: --data.question and --data.answer go together, and name its columns {listed(columns)}",
            remedies=[Remedy(lacking, value, "add {}") for value in values],
        )
    spelt = [name for name, values in columns.items() if has_only_text and _are_nested(values)]
    try:
        question, answer = (Wording.of(parts, columns, spelt=spelt) for parts in config.wordings)
    except ValueError as error:
        raise UnreadableTextError(f"{file.name}: {error}; mend --data.question or --data.answer") from error
    return question, answer


def _prose(columns: Columns) -> list[str]:
    """Return the columns of prose, without the lists and objects that a table spells as text."""
    texts = {name: strings_in(values) for name, values in columns.items() if not _are_nested(values)}
    return [name for name, values in texts.items() if values and is_prose(values)]


def _are_nested(values: Sequence[object]) -> bool:
    return all(isinstance(parsed(value), list | dict) for value in given(values))


def check_one_reading(file: OpenFile, columns: Columns) -> None:
    """Raise UnreadableTextError if a table that has no usual layout has a text, and perhaps the answer to it.

    For a protected site, that may be any further column but an id: a run on the wrong reading would spend its budget.
    """
    columns = detectable(file, columns)
    filled = [name for name, values in columns.items() if not all(map(is_missing, values))]
    answer = first_named(filled, RESULTS)
    system = first_named(filled, SYSTEM)
    if file.rules.rows_apart and not answer:
        known = (system, *_candidates(columns), *(name for name in filled if names_sides(name, columns[name])))
        answer = next((name for name in reversed(filled) if name not in known and "id" not in words_in(name)), "")
    texts = [name for name in _candidates(columns) if name not in (answer, system)] if answer else []
    if len(texts) == 1:
        pair = ",".join(filter(None, (system, texts[0], answer)))
        raise UnreadableTextError(
            f"{file.name}: has {texts[0]} and {answer}",
            remedies=[Remedy("column", pair, AS_ANSWERS), Remedy("column", texts[0], AS_PLAIN)],
        )


def choose_column(file: OpenFile, columns: Columns, *, binary: bool = False, sample: Columns | None = None) -> str:
    """Choose `--data.column`, else the column with a usual name, else the only one with prose; tell it to `file`.

    Raises UnreadableTextError, with the names to choose from, unless exactly one fits. `binary`: the file is no text.
    `sample`: the columns by their own names, if those in `columns` have their types added.
    """
    wanted = file.config.column
    columns = detectable(file, columns)
    if not wanted and not binary:
        check_one_reading(file, columns)
    fitting = [name for name in columns if name == wanted] if wanted else _candidates(columns)
    if len(fitting) == 1:
        file.columns.setdefault(fitting[0])
        return fitting[0]
    longest = sorted(
        fitting or filter(lambda name: strings_in(columns[name]), columns), key=lambda name: -_size(columns[name])
    )
    # A title or an id is no substitute for the nested values that make up most of a record.
    nested = [_size(values) for values in columns.values() if any(isinstance(each, dict | list) for each in values)]
    min_size = max(nested, default=0) / _DWARFED
    longest = [name for name in longest if not _is_bad(name) and _size(columns[name]) >= min_size]
    if wanted and not fitting and (proposed := column_advice.proposals(columns)):
        raise UnreadableTextError(
            f"{file.name}: no text column {wanted}, it has {listed(columns)}",
            remedies=[
                *(Remedy("column", name, "choose one with {}") for name in longest if name.lower() == wanted.lower()),
                *proposed,
            ],
        )
    likely = [name for name in longest if name.lower() == wanted.lower()] + longest[:_MOST_TRIED]
    remedies = [Remedy("column", name, "choose one with {}") for name in likely]
    pair = _question_and_answer(fitting)
    is_open = not (wanted or file.rules.only_prompts or (pair and words_in(pair[-1]) & (_ANSWERING | _GOOD)))
    usable = {name: values for name, values in (sample or columns).items() if not _is_bad(name)}
    hint = ""
    if is_open and (likeliest := likely_answers.last_resort(usable)):
        remedies.insert(0, likeliest)
    elif pair:
        remedies.append(Remedy("column", ",".join(pair), AS_ANSWERS))
    elif is_open and longest and len(usable) > 1:
        hint = f" (--data.question and --data.answer can use any of {listed(usable) if fitting else 'them'})"
    if fitting:
        raise UnreadableTextError(f"{file.name}: text in {', '.join(fitting)[:300]}{hint}", remedies=remedies)
    raise UnreadableTextError(
        f"{file.name}: no text column{wanted and ' '}{wanted}, it has {', '.join(columns)[:300] or 'none'}{hint}",
        remedies=remedies if binary else [*remedies, AS_TEXT],
    )


def _question_and_answer(names: Sequence[str]) -> list[str]:
    """Return the columns of a prompt and then that of its answer; none if the names leave the answer in doubt."""
    usable = [name for name in names if not _is_bad(name)]
    stems = {re.sub(r"(\d+|[\W_][ab])$", "", name.lower()) or name for name in usable}  # a bare number is a place
    if len(stems) < len(usable):
        return []  # alternatives, such as response_a and response_b
    answers = [name for name in usable if words_in(name) & (_ANSWERING | _GOOD)]
    answers = answers or [name for name in usable if not words_in(name) & _ASKING]
    if len(usable) == 2 and not any(words_in(name) & (_ASKING | _ANSWERING | _GOOD) for name in usable):
        return usable
    prompt = [name for name in usable if name not in answers]
    if len(prompt) > 1 and not all(words_in(name) & _ASKING for name in prompt):
        return []  # one may be an explanation, which would give the answer away
    return prompt + answers if prompt and len(answers) == 1 else []


def _is_bad(name: str) -> bool:
    return name.lower() in REJECTED or bool(words_in(name) & _BAD)


def _size(values: Sequence[object]) -> int:
    return len(str(values))


def _candidates(columns: Columns) -> list[str]:
    texts = {name: strings_in(values) for name, values in columns.items()}
    usual = [name for name in columns if name.lower() in USUAL_NAMES]
    if usual or len(columns) == 1:
        return [name for name in usual if texts[name]] or usual or list(columns)
    prose = [name for name, values in texts.items() if values and is_prose(values)]
    largest = max(columns, key=lambda name: _size(columns[name]), default=None)
    return prose if len(prose) > 1 or prose == [largest] else []  # not a title beside a list of paragraphs
