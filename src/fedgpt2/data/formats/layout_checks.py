"""Refuse a usual layout if a column beside it may change what its records mean. No I/O."""

from collections import Counter
from collections.abc import Sequence

from fedgpt2.data.formats import column_advice, layout_choice, layouts, likely_answers
from fedgpt2.data.formats.column_advice import AS_ANSWERS, AS_PLAIN
from fedgpt2.data.formats.column_names import (
    USUAL_NAMES,
    words_in,
)
from fedgpt2.data.formats.column_paths import listed
from fedgpt2.data.formats.open_file import OpenFile
from fedgpt2.data.formats.record_values import (
    Columns,
    Record,
    as_text,
    parsed,
    rows_of,
    strings_in,
)
from fedgpt2.errors import Remedy, UnreadableTextError

_AS_JSON = "learn the whole object as JSON with {}"
_MOST_FRAMES = 4  # wordings around the values that a column repeats


def check_layout(file: OpenFile, layout: layouts.Layout, columns: Columns) -> None:
    """Raise UnreadableTextError if a column beside the `layout` may be a part of it, or may rule rows out."""
    named = [*(name for name, _ in layout.roles), *filter(None, (layout.reasoning, layout.answer))]
    texts = [name for name in columns if name.lower() in USUAL_NAMES and strings_in(columns[name])]
    if layout.answer and not layout.answers_by_calls:
        _check_question(file, layout, columns, named)
        if not file.rules.only_prompts and likely_answers.wraps_answers(columns[layout.answer]):
            raise UnreadableTextError(
                f"{file.name}: {layout.answer} is an object that wraps the answer",
                remedies=[*column_advice.proposals(columns), Remedy("column", ",".join(named), _AS_JSON)],
            )
    if texts and layout.answer and not _repeats(texts[0], layout, columns):
        beside = [*named[:-1], texts[0], named[-1]]
        remedies = [Remedy("column", ",".join(named), AS_ANSWERS)]
        if not _gives_away(texts[0], layout, columns):
            remedies.append(Remedy("column", ",".join(beside), "add the text to the question with {}"))
        raise UnreadableTextError(
            f"{file.name}: has both {texts[0]} and {' + '.join(named)}",
            remedies=[*remedies, Remedy("column", texts[0], AS_PLAIN)],
        )
    if label := layout_choice.doubtful_label(layout, columns):
        raise UnreadableTextError(
            f"{file.name}: the column {label} may hold classes, or mark bad answers; if it marks them, name it weight",
            remedies=[Remedy("column", ",".join(named), "learn all rows with {}")],
        )


def _check_question(file: OpenFile, layout: layouts.Layout, columns: Columns, named: Sequence[str]) -> None:
    """Raise UnreadableTextError if choices or a passage stand beside the question. `named`: see `check_layout`."""
    prompts = [_prompt(layout, row) for row in rows_of(columns)]
    question = next((name for name, role in layout.roles if role == "user"), "")
    # Beside a preference, such columns have the answers that were compared.
    compared = [name for name in columns if layout.rejected and "answer" in words_in(name)]
    if unread := column_advice.left_out(columns, [*layout.columns, *compared], prompts, question):
        # The two flags would take the messages of a preference for text.
        remedies = [] if layout.rejected else column_advice.proposals(columns)
        joined = ",".join([*named[:-1], *unread, named[-1]])
        remedies = remedies or [Remedy("column", joined, "add that to the question with {}")]
        if column_advice.answers_are_texts(columns, layout.answer):
            remedies.append(Remedy("column", ",".join(named), "leave that out with {}"))
        raise UnreadableTextError(f"{file.name}: has {listed(unread)} beside {' + '.join(named)}", remedies=remedies)


def _prompt(layout: layouts.Layout, row: Record) -> str:
    """Return all texts before the answer, whose column may have the whole conversation."""
    earlier = (layouts.turns_in(row[layout.answer]) or [])[:-1]
    return _texts_in([*(row[name] for name, _ in layout.roles), *earlier])


def _texts_in(value: object) -> str:
    """Return all texts in a value, such as a list of messages, without the escapes of JSON."""
    value = parsed(value)
    if isinstance(value, dict | list):
        return "\n".join(map(_texts_in, value.values() if isinstance(value, dict) else value))
    return as_text(value)


def _frames(text: str, layout: layouts.Layout, columns: Columns) -> list[str | None]:
    """Return what each record's `text` has beside its prompt and its answer; None unless it has both, in this order."""
    frames: list[str | None] = []
    for row in rows_of(columns):
        before, answer, after = as_text(row[text]).rpartition(as_text(row[layout.answer]).strip() or "\0")
        asked = sorted((as_text(row[name]).strip() for name, _ in layout.roles), key=len, reverse=True)
        has_both = answer and asked and asked[0] in before
        for part in asked:
            before = before.replace(part, "", 1)
        if as_text(row[layout.answer]).strip():
            frames.append(before + after if has_both else None)
    return frames


def _gives_away(text: str, layout: layouts.Layout, columns: Columns) -> bool:
    frames = _frames(text, layout, columns)
    return 2 * frames.count(None) < len(frames)


def _repeats(text: str, layout: layouts.Layout, columns: Columns) -> bool:
    """Whether a column only puts the same few words around the other columns, as Alpaca's `text` does."""
    frames = Counter(_frames(text, layout, columns))
    usual = sum(count for frame, count in frames.most_common(_MOST_FRAMES) if frame is not None)
    return usual > 0.9 * frames.total()
