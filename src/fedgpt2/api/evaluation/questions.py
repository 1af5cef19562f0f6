"""The questions of `evaluate --answers`: those of a user's files, or those that a run held out."""

from collections.abc import Iterator
from dataclasses import dataclass, replace

from msgspec import structs

from fedgpt2.api.evaluation.loss_sequences import check_held_out, split_as_trained, template_of
from fedgpt2.api.language_model import LanguageModel
from fedgpt2.api.provenance import Origin
from fedgpt2.api.settings import warn
from fedgpt2.config import DataSource
from fedgpt2.config.data import NO_FILES, OF_COLUMNS, OFF
from fedgpt2.data.held_out_rows import Seen, Sides, keys_of
from fedgpt2.data.preparation.prepared_file import PreparedSource
from fedgpt2.data.preparation.user_files import Files, read_chats
from fedgpt2.data.sources import open_source
from fedgpt2.errors import CorpusError, UnreadableTextError, UsageError
from fedgpt2.model.chat.messages import Chat, Message, Use
from fedgpt2.model.chat.template import ChatTemplate
from fedgpt2.setting_fields import Auto

_NAME_A_FILE = "name a file of questions and answers with --data.source"


@dataclass(frozen=True)
class Question:
    """A conversation up to one of its answers."""

    chat: Chat  # the messages before the answer
    answer: Message
    is_trained: bool = False  # whether the model has been trained on this row


def read_questions(
    model: LanguageModel, origin: Origin, source: DataSource, *, only_held_out: bool
) -> tuple[list[Question], str]:
    """Return a question for each answer that training would learn, and a phrase that says where they are from.

    Blocking. Raises UsageError or CorpusError, also if there is none.
    """
    is_left_out = isinstance(source.source, Auto)
    if is_left_out and not origin.has_questions:
        cause = "held out no conversations" if origin.has_run else "is no run, so its held-out data is unknown"
        raise UsageError(f"--answers: {origin.name} {cause}; {_NAME_A_FILE}")
    if source.source in ("sample", "refinedweb") and not is_left_out:
        raise UsageError(f"--answers: {source.source} has no conversations; {_NAME_A_FILE}")
    template = template_of(model)

    if is_left_out or only_held_out or source.held_out not in ("", NO_FILES, OFF):
        chats, place = _held_out(model, origin, source)
        seen = Seen()
    else:
        source = origin.with_records(source)
        chats, place = _whole(origin, source, template)
        seen = origin.seen_in(source)
    by_chat = [list(_questions(chat, is_trained=bool(seen) and seen.has(keys_of(chat)))) for chat in chats]
    if lacking := by_chat.count([]):
        warn(f"left out: {lacking:,} conversations without a question, or without an answer to learn")
    questions = [question for found in by_chat for question in found]
    if not questions:
        raise CorpusError(
            f"--answers: there are no questions with answers {place}; if two columns have them, name these with "
            "--data.column QUESTION,ANSWER"
        )
    return questions, place


def _whole(origin: Origin, source: DataSource, template: ChatTemplate) -> tuple[list[Chat], str]:
    if warning := origin.by_heart(source):
        warn(warning)
    if origin.data and origin.data.wanted and not source.wanted:
        columns = {name: getattr(origin.data, name) for name in OF_COLUMNS}
        try:
            chats, place = _read(replace(source, **columns), template)
        except UnreadableTextError:
            warn(f"{source.source} cannot be read by the columns of the training data, {origin.data.wanted}")
        else:
            if chats:
                return chats, place
    return _read(source, template)


def _read(source: DataSource, template: ChatTemplate) -> tuple[list[Chat], str]:
    layouts: set[str] = set()
    chats = list(read_chats(_files(source, template), layouts))
    columns = f" ({' or '.join(sorted(layouts))})" if layouts else ""
    return chats, f"in {source.source}{columns}"


def _held_out(model: LanguageModel, origin: Origin, typed: DataSource) -> tuple[list[Chat], str]:
    template = origin.template or template_of(model)
    if held_out := origin.held_out_rows(typed):
        return [row for row in held_out.rows if isinstance(row, Chat)], f"held out of {held_out.name}"
    if split := origin.held_out_split(typed, model.tokenizer):
        config, _ = split
    else:
        config = split_as_trained(origin, typed)
        check_held_out(model, origin, typed, config)
    manifest = origin.manifest
    where = f"in {config.held_out}" if config.held_out not in ("", NO_FILES, OFF) else f"of {config.source}"
    if manifest and manifest.packed and origin.was_trained_on(typed) and not typed.held_out:
        if not origin.has_unseen_rows:
            raise CorpusError(
                f"the model from which {origin.name} began may have been trained on all questions that are held out "
                f"{where}; {_NAME_A_FILE}"
            )
        template = manifest.template or template
        try:
            sides = origin.sides or _sides_of_unchanged(model, origin, config)
            return sides.reported(read_chats(_files(config, template))), f"held out {where}"
        except CorpusError as error:
            raise CorpusError(f"the data of {origin.name}: {error}; {_NAME_A_FILE}") from error
    source = open_source(config, template=template, split=origin.split)
    sides = source.sides() if isinstance(source, PreparedSource) else Sides()
    sides = structs.replace(sides, earlier=origin.unfit_to_report(typed))
    return sides.reported(read_chats(_files(config, template))), f"held out {where}"


def _sides_of_unchanged(model: LanguageModel, origin: Origin, config: DataSource) -> Sides:
    """Return the sides of a run that has noted none. Raises CorpusError if its held-out data has changed."""
    source = open_source(config, origin.manifest)
    if not (isinstance(source, PreparedSource) and origin.holds_out_the_same(source, model.tokenizer)):
        raise CorpusError(f"{config.source} has changed since it was trained on, so the held-out questions are unknown")
    return source.sides()


def _files(source: DataSource, template: ChatTemplate) -> Files:
    files = Files.of(source, lambda _: None)
    return files.by(replace(files.rules, template=template))


def _questions(chat: Chat, *, is_trained: bool) -> Iterator[Question]:
    for number, message in enumerate(chat.messages):
        is_answer = message.role == "assistant" and message.use is Use.LEARNT
        if number and is_answer and (message.content.strip() or message.calls):
            yield Question(structs.replace(chat, messages=chat.messages[:number]), message, is_trained)
