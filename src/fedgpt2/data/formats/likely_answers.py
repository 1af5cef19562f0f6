"""Find the answers in records that have no usual layout, so that a refusal can offer them. No I/O.

As in `column_advice`, nothing here decides what is learnt.
"""

import re
from collections.abc import Sequence

from fedgpt2.data.formats.column_advice import AS_ANSWERS, PARAGRAPH, braced, first_text, question_among, worded
from fedgpt2.data.formats.column_names import ANSWERS, QUESTIONS, REASONING, SYSTEM, words_in
from fedgpt2.data.formats.record_values import Columns, first_named, given, is_prose, parsed, strings_in
from fedgpt2.errors import Remedy

PROGRAMS = ("code", "sql")
_STATEMENT = re.compile(r"[a-z_]\(.*\)|[={]|;\s*$|\n[ \t]|^select\s", re.IGNORECASE)
_LABELS = ("label", "gold_label", "intent", "class", "sentiment")
_EXPLAINING = {*REASONING, "explanation", "reason", "justification"}  # these would give a label away
_OF_ONE_ANSWER = ("aliases", "normalized_aliases", "normalized_value", "answer_start")
_ONLY_FIRST = "learn only the first answer of each record with {}"


def beside_text(columns: Columns, text: str) -> list[Remedy]:
    """Return the reading of a `text` that is not plain, since it has lists of questions and answers, or a program."""
    questions, answers = (first_named(columns, [name]) for name in ("questions", "answers"))
    if questions and answers and _are_lists_of_texts(columns[questions]):
        question = PARAGRAPH.join(map(braced, filter(None, (text, f"{questions}[0]"))))
        answer = first_text(answers, columns[answers])
        return [worded(question, braced(answer), _ONLY_FIRST)] if answer != answers else []
    program = first_named(columns.keys() - {text}, PROGRAMS)
    if text and program and _are_programs(columns[program]):
        return [worded(braced(text), braced(program), AS_ANSWERS)]
    return []


def wraps_answers(values: Sequence[object]) -> bool:
    """Whether most values are objects with one answer and its other spellings or its place, as TriviaQA's are."""
    objects = [[*map(str, each)] for each in map(parsed, values) if isinstance(each, dict)]
    wrappers = [keys for keys in objects if first_named(keys, ("value", "text")) and first_named(keys, _OF_ONE_ANSWER)]
    return 2 * len(wrappers) > len(given(values))


def last_resort(columns: Columns) -> Remedy | None:
    """Return the likeliest reading as question and answer; None if no name suggests one answer."""
    filled = {name: values for name, values in columns.items() if given(values)}
    strings = [name for name, values in filled.items() if len(strings_in(values)) == len(given(values))]
    answers = [name for name in strings if name.lower().endswith(tuple(f"_{each}" for each in ANSWERS))]
    if not answers and first_named(strings, ["question"]):
        answers = [name for name in strings if name.lower() in ("query", *PROGRAMS)]
    if question := question_among(filled, QUESTIONS, beside=answers):
        if len(answers) == 1:
            return worded(question, braced(answers[0]), AS_ANSWERS)
        if not answers and (first := _first_of_several(filled)):
            return worded(question, braced(first), _ONLY_FIRST)
    label = first_named(filled, _LABELS)
    prose = [name for name in strings if name != label and is_prose(strings_in(filled[name]))]
    texts = [
        name
        for name in prose
        if not (words_in(name) & _EXPLAINING or name.lower() in SYSTEM)
        and not name.startswith(tuple(f"{other}_" for other in prose))  # such as premise_parse beside premise
    ]
    return worded(PARAGRAPH.join(map(braced, texts)), braced(label), AS_ANSWERS) if label and texts else None


def _first_of_several(columns: Columns) -> str:
    """Return the path of the first text in a column such as `completions`; "" if there is none."""
    name = first_named(columns, [f"{each}s" for each in ANSWERS])
    match next(filter(None, map(parsed, columns.get(name, ()))), None):
        case [str(), *_]:
            return f"{name}[0]"
        case [dict(first), *_] if key := first_named(map(str, first), (*ANSWERS, "text", "content")):
            return f"{name}[0].{key}"
    return ""


def _are_lists_of_texts(values: Sequence[object]) -> bool:
    lists = [each for each in map(parsed, values) if isinstance(each, list) and strings_in(each)]
    return 2 * len(lists) > len(given(values))


def _are_programs(values: Sequence[object]) -> bool:
    """Whether most values are statements of a programming language, unlike the code of a country or a product."""
    programs = [each for each in strings_in(values) if len(each.split(maxsplit=1)) > 1 and _STATEMENT.search(each)]
    return 2 * len(programs) > len(given(values))
