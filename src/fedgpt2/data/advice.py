"""Try the settings that may help with a refused file on that file, and advise only those that do."""

import shlex
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import IO, Any

from fedgpt2.chat.template import Chat
from fedgpt2.data.formats import format_of
from fedgpt2.data.formats.base import Document, LongDocument, OpenFile
from fedgpt2.errors import Remedy, UnreadableTextError

__all__ = ["with_advice"]

_BEYOND = 16 << 20  # bytes of the file that a trial reads past the place of the refusal

Reopen = Callable[[], IO[bytes]]


def with_advice(error: UnreadableTextError, file: OpenFile, reopen: Reopen, place: int) -> UnreadableTextError:
    """Return the refusal of `file` with the remedies that work. `place`: the bytes that had been read. Blocking.

    If each remedy only leads to another fault, the line names that one too. Raises CorpusError if the disk fails.
    """
    ways, obstacle = _ways(error, file, reopen, place + _BEYOND, {})
    advice = ", or ".join(ways) or obstacle
    return UnreadableTextError(f"{error}; {advice}" if advice else str(error))


def _ways(
    error: UnreadableTextError, file: OpenFile, reopen: Reopen, limit: int, changed: dict[str, Any]
) -> tuple[Sequence[str], str]:
    """Return the advice that works, and the first other fault that was met. `changed`: the settings tried so far."""
    ways: dict[str, str] = {}  # of the remedies with one wording, only the first that works
    obstacle = ""
    for remedy in error.remedies:
        if remedy.wording in ways or remedy.setting in changed:
            continue
        settings = changed | {remedy.setting: remedy.value}
        failure = _try(file, reopen, limit, settings)
        advice = remedy.wording.format(_flag(remedy)) + f', which gives "{remedy.example}"' * bool(remedy.example)
        if failure is None:
            ways[remedy.wording] = advice
        elif further := _ways(failure, file, reopen, limit, settings)[0]:
            cause = str(failure).removeprefix(f"{file.name}: ")
            ways[remedy.wording] = f"{advice}, and then, for {cause}, {further[0]}"
        elif all(other.setting != remedy.setting for other in failure.remedies):
            obstacle = obstacle or f"with {_flag(remedy)}: {str(failure).removeprefix(f'{file.name}: ')}"
    return [*ways.values()], obstacle


def _try(file: OpenFile, reopen: Reopen, limit: int, settings: dict[str, Any]) -> UnreadableTextError | None:
    """Read up to `limit` bytes of the file with other settings; return why that fails."""
    with reopen() as raw:
        try:
            again = OpenFile(file.name, raw, replace(file.config, **settings), file.rules)
            for batch in format_of(again).read(again):
                if "column" in settings and not isinstance(batch, LongDocument):
                    _check_sound(file, batch)
                for _ in batch.parts if isinstance(batch, LongDocument) else [batch]:
                    if not raw.closed and raw.tell() > limit:
                        return None
        except UnreadableTextError as error:
            return error
    return None


def _check_sound(file: OpenFile, documents: Sequence[Document]) -> None:
    """Raise UnreadableTextError unless most conversations have a question, and an answer that does not repeat it."""
    chats = [each for each in documents if isinstance(each, Chat)]
    sound = 0
    for chat in chats:
        said = {message.role: message.content.strip() for message in chat.messages if not message.is_empty}
        sound += "user" in said and "assistant" in said and said["user"] != said["assistant"]
    if 2 * sound < len(chats):
        raise UnreadableTextError(f"{file.name}: most records lack a question, or an answer that differs from it")


def _flag(remedy: Remedy) -> str:
    return f"--data.{remedy.setting} {shlex.quote(remedy.value)}"
