"""Propose `--data.question` and `--data.answer` for records that no layout reads whole. No I/O.

These are questions with choices or with a passage, nested answers, answers of which a column names the better one, and
translations. Nothing here decides what is learnt: the user does, by giving the flags.
"""

import re
from collections.abc import Iterable, Sequence
from string import ascii_uppercase
from typing import NamedTuple

from fedgpt2.data.formats.column_names import ANSWERS, CONTEXTS, QUESTIONS, USUAL_NAMES, first_spelt, words_in
from fedgpt2.data.formats.own_words import labelled
from fedgpt2.data.formats.record_values import Columns, as_text, first_named, given, is_prose, parsed
from fedgpt2.errors import Remedy

_CHOICES = ("choices", "options", "endings", "answer_choices", "answer_options", "candidates", "alternatives")
_PASSAGES = (
    *("context", "contexts", "passage", "passages", "paragraph", "article", "story", "document", "documents"),
    *("sql_context", "schema"),
)
_STEMS = ("question_stem", "stem", "question_text", "ctx", "goal", "sentence", "premise", "text")  # before choices
_KEYS = (  # these name the right choice
    *("answer_key", "answer", "correct_answer", "correct_option", "correct_choice", "answer_idx", "answer_index"),
    *("answer_label", "label", "gold", "correct", "cop", *ANSWERS),
)
_ONE_CHOICE = re.compile(r"((?:option|opt|op|choice|ending|answer|ans|sol)[ _-]?|)([a-j]|\d)", re.IGNORECASE)
_ONE_ANSWER = re.compile(rf"((?:{'|'.join(ANSWERS)})[ _-]?)([a-z]|\d)", re.IGNORECASE)
_PREFERRING = {"better", "safer", "best", "preferred", "preference", "chosen", "winner"}
_OWN_LABEL = re.compile(r"\(?[A-Z][.):]")
PARAGRAPH = r"\n\n"
AS_ANSWERS = "read them as question and answer with {}"
AS_PLAIN = "learn only the text with {}"


class _Choices(NamedTuple):
    columns: list[str]
    labels: list[str]  # of several columns, as their names end
    rows: list[list[tuple[str, str]]]  # the labels and texts in each record


def proposals(columns: Columns, *, only_prompts: bool = False) -> list[Remedy]:
    """Return the readings that keep the answers of these records; none if their columns suggest no question.

    `only_prompts`: choices count even without a column of answers.
    """
    if languages := _languages(columns):
        one, other = (braced(f"{first_named(columns, ['translation'])}.{each}") for each in languages[:2])
        return [worded(one, other, "learn to translate with {}"), worded(other, one, "the other way with {}")]
    has_text = bool(first_named(columns, USUAL_NAMES))
    paths = columns if has_text else _with_keys(columns)
    choices = _choices(paths)
    key = _named(paths, _KEYS) or first_spelt(paths, _KEYS)  # the test file of a benchmark may have no answers
    if choices and (key or only_prompts) and (question := question_among(paths, (*QUESTIONS, *_STEMS), beside=[key])):
        listing, answer = _listing(choices, key, paths.get(key, ()))
        return [worded(rf"{question}\n{listing}", answer, "add the choices to the question with {}")]
    answer = _named(paths, (*ANSWERS, "answers", "correct_answer", "best_answer"))
    question = question_among(paths, QUESTIONS, beside=[answer])
    if question and (preferred := _preferred(columns)):
        return [
            worded(question, path, f"learn the answer that {_braceless(name)} names with {{}}")
            for name, path in preferred
        ]
    if question and answer:
        return [worded(question, braced(first_text(answer, paths[answer])), AS_ANSWERS)]
    return []


def left_out(columns: Columns, read: Sequence[str], prompts: Sequence[str], question: str) -> list[str]:
    """Return the columns beside those that are `read` which belong to the question: choices, passages, its other parts.

    `prompts`: all that precedes the answer in each record, which may repeat them. `question`: its column.
    """
    others = {name: values for name, values in columns.items() if name not in read}
    found = []
    if (choices := _choices(others)) and _are_new([[text for _, text in row] for row in choices.rows], prompts):
        found += choices.columns
    for name, values in others.items():
        if first_spelt([name], (*_PASSAGES, *QUESTIONS)) and _adds(values, prompts, columns.get(question, ())):
            found.append(name)
    return found


def answers_are_texts(columns: Columns, answer: str) -> bool:
    """Whether the answers mean something without the choices, unlike a letter or a number."""
    return not _choices(columns) or any(len(as_text(value).strip(" ().")) > 2 for value in columns[answer])


def _adds(values: Sequence[object], prompts: Sequence[str], questions: Sequence[object]) -> bool:
    """Whether a column has prose that the `prompts` lack. One that repeats the question may have the answer too."""
    wholes = [as_text(value) if value not in ([], {}) else "" for value in values]
    if not any(wholes) or not is_prose([*filter(None, wholes)]):
        return False
    items = [[text for _, text in labelled(value) or [("", as_text(value))]] for value in values]
    asked = [[as_text(question)] for question in questions]
    return _are_new(items, prompts) and (not asked or _are_new(asked, wholes))


def _are_new(texts: Sequence[Sequence[str]], prompts: Sequence[str]) -> bool:
    """Whether most records that have such texts have one that their prompt lacks."""
    lacking = [
        any(" ".join(text.split()) not in " ".join(prompt.split()) for text in row)
        for row, prompt in zip(texts, prompts, strict=False)
        if any(row)
    ]
    return 2 * sum(lacking) > len(lacking)


def worded(question: str, answer: str, wording: str) -> Remedy:
    """Return the advice to give the two flags."""
    return Remedy("question", question, wording, (("answer", answer),))


def braced(path: str, style: str = "") -> str:
    """Return the placeholder of a path."""
    return f"{{{path}{style and ':'}{style}}}"


def _braceless(name: str) -> str:
    return re.sub("[{}]", "", name[:40])


def _named(paths: Columns, usual: Sequence[str]) -> str:
    """Return the column, or else the key of an object, that has values and the first of the `usual` names."""
    filled = [path for path, values in paths.items() if given(values)]
    by_key = {path.rpartition(".")[2]: path for path in filled}
    return first_spelt(filled, usual) or by_key.get(first_spelt(by_key, usual), "")


def _with_keys(columns: Columns) -> Columns:
    """Replace each column of objects by the paths of their keys, unless it has the answer, choices or a passage."""
    paths: dict[str, Sequence[object]] = {}
    for name, values in columns.items():
        objects = [parsed(value) for value in values]
        keys = dict.fromkeys(key for each in objects if isinstance(each, dict) for key in each)
        if not keys or first_spelt([name], (*_CHOICES, *_KEYS, *_PASSAGES, "answers")):
            paths[name] = values
            continue
        for key in keys:
            paths[f"{name}.{key}"] = [each.get(key) if isinstance(each, dict) else None for each in objects]
    return paths


def _languages(columns: Columns) -> list[str]:
    pairs = [parsed(value) for value in given(columns.get(first_named(columns, ["translation"]), ()))]
    keys = [*dict.fromkeys(str(key) for pair in pairs if isinstance(pair, dict) for key in pair)]
    return keys if len(keys) > 1 and not first_named(columns, USUAL_NAMES) else []


def question_among(paths: Columns, usual: Sequence[str], beside: Sequence[str]) -> str:
    """Return the passages and then the question; "" if there is no question."""
    others = {path: values for path, values in paths.items() if path not in beside}
    texts = {path: values for path, values in others.items() if all(isinstance(each, str) for each in given(values))}
    question = _named(texts, usual)
    if not question:
        return ""
    prompts = [as_text(value) for value in texts[question]]
    before: list[str] = []
    after: list[str] = []
    for path, values in others.items():
        key = path.rpartition(".")[2]
        if not first_spelt([key], (*_PASSAGES, *usual, *USUAL_NAMES)) or not _adds(values, prompts, prompts):
            continue
        passage = _passage(path, values)
        follows = first_spelt([key], QUESTIONS) or (key.lower() in CONTEXTS and question.lower() == "instruction")
        (after if follows else before).append(passage)
    return PARAGRAPH.join([*before, braced(question), *after])


def _passage(path: str, values: Sequence[object]) -> str:
    """Return the placeholder of a passage, or of several without their details, which may mark the right one."""
    nested = [*map(parsed, given(values))]
    if all(isinstance(each, list) for each in nested):
        return braced(path, "lines")
    if isinstance(first := nested[0], dict) and isinstance(first.get(key := _text_key(first)), list):
        return braced(f"{path}.{key}", "lines")
    return braced(path)


def _text_key(keys: Iterable[object]) -> str:
    """Return the key under which an object has its text; "" if there is none."""
    names = [*map(str, keys)]
    texts = [name for name in names if name.lower().endswith("_text")]
    return first_named(names, ("text", "value", "answer")) or (texts[0] if len(texts) == 1 else "")


def first_text(answer: str, values: Sequence[object]) -> str:
    """Return the path of the first text in a column of answers, such as SQuAD's."""
    value = next((each for each in map(parsed, given(values)) if each not in ([], {})), None)
    if isinstance(value, dict) and (key := _text_key(value)):
        return first_text(f"{answer}.{key}", [value[key]]) if value[key] != [] else f"{answer}.{key}[0]"
    if isinstance(value, list) and first_spelt([answer.partition(".")[0]], ["answers"]):
        return first_text(f"{answer}[0]", value[:1])
    return answer


def _alike(columns: Columns, pattern: re.Pattern[str]) -> dict[str, dict[str, str]]:
    """Return the columns whose names differ only in a last letter or digit, by their beginning and then by that."""
    found: dict[str, dict[str, str]] = {}
    for name in columns:
        if (match := pattern.fullmatch(name)) and (match[1] or match[2].isalpha()):  # a bare number is a place
            found.setdefault(match[1], {})[match[2].upper()] = name
    runs = (ascii_uppercase, "0123456789", "123456789")
    return {
        start: dict(sorted(names.items()))
        for start, names in found.items()
        if len(names) > 1 and any(run.startswith("".join(sorted(names))) for run in runs)
    }


def _choices(paths: Columns) -> _Choices | None:
    if name := _named(paths, _CHOICES):
        rows = [labelled(value) or [] for value in paths[name]]
        are_settings = any(len(label) > 1 for row in rows for label, _ in row)  # such as the options of a request
        if 2 * sum(len(row) > 1 for row in rows) > len(given(paths[name])) and not are_settings:
            return _Choices([name], [], rows)
        if all(isinstance(value, str) for value in given(paths[name])) and not any(rows):  # such as "a) 3, b) 4"
            return _Choices([name], [], [[("", as_text(value))] for value in paths[name]])
    for names in _alike(paths, _ONE_CHOICE).values():
        cells = zip(*(paths[name] for name in names.values()), strict=False)
        return _Choices([*names.values()], [*names], [[*zip(names, map(as_text, row), strict=True)] for row in cells])
    return None


def _listing(choices: _Choices, key: str, values: Sequence[object]) -> tuple[str, str]:
    """Return the words for the choices and for the answer, so that the answer names a choice as the question does."""
    keys = [as_text(value).strip() for value in values]
    pairs = [(each, row) for each, row in zip(keys, choices.rows, strict=False) if each not in ("", "-1")]
    are_texts = bool(pairs) and all(each in (text.strip() for _, text in row) for each, row in pairs)
    numbers = [(int(each), len(row)) for each, row in pairs if re.fullmatch(r"\d{1,2}", each)]
    own_labels = {label for row in choices.rows for label, _ in row if label}
    are_labels = bool(pairs) and {each.upper() for each, _ in pairs} <= {label.upper() for label in own_labels}
    are_places = bool(pairs) and len(numbers) == len(pairs) and not (are_texts or are_labels)
    is_hellaswag = not pairs and choices.columns == ["endings"]
    from_zero = is_hellaswag or (are_places and any(number == 0 for number, _ in numbers))
    from_one = are_places and not from_zero and any(number == count for number, count in numbers)
    # Where the first records do not show from which number the answers count, a label might be a wrong one.
    is_open = (are_places or (not pairs and any(map(str.isdecimal, choices.labels)))) and not (from_zero or from_one)
    are_small = bool(pairs) and all(re.fullmatch("[a-z]", each) for each, _ in pairs)
    has_capitals = not are_texts and not any(map(str.islower, own_labels))
    answer = braced(key, "letter" * (from_zero or (are_small and has_capitals)))
    if choices.labels:
        labels = ascii_uppercase if from_zero else range(1, 11) if from_one else choices.labels
        lines = (
            f"{'-' if is_open else f'{label}.'} {braced(name)}"
            for label, name in zip(labels, choices.columns, strict=False)
        )
        return r"\n".join(lines), answer
    if all(len(row) < 2 for row in choices.rows):
        return braced(choices.columns[0]), braced(key)
    has_labels = all(_OWN_LABEL.match(text) for row in choices.rows for _, text in row)
    style = "numbers" if from_one else "lines" if has_labels or are_texts or is_open else "letters"
    return braced(choices.columns[0], style), answer


def _preferred(columns: Columns) -> list[tuple[str, str]]:
    """Return each column that names the better one of several answers, with the placeholder for that answer."""
    return [
        (name, braced(f"{start}[{name}]"))
        for start, answers in _alike(columns, _ONE_ANSWER).items()
        for name, values in columns.items()
        if words_in(name) & _PREFERRING
        and given(values)
        and {as_text(each).upper() for each in given(values)} <= {*answers}
    ]
