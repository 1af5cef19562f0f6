"""Try the settings that may help with a refused file, on it and on the others, and advise only those that do."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import IO, Any

from fedgpt2.config.data import OF_COLUMNS
from fedgpt2.data.formats import format_of
from fedgpt2.data.formats.open_file import Document, LongDocument, OpenFile, within_limits
from fedgpt2.errors import UnreadableTextError
from fedgpt2.model.chat.messages import Chat
from fedgpt2.terminal import escaped, shell_flags

_BEYOND = 16 << 20  # bytes of the file that a trial reads past the place of the refusal
_OTHER_BYTES = 1 << 16  # that it reads of each other file
_MAX_OTHERS = 500  # evenly spaced ones of more files

Reopen = Callable[[], IO[bytes]]


def with_advice(
    error: UnreadableTextError,
    file: OpenFile,
    reopen: Reopen,
    place: int,
    others: Mapping[str, Reopen] | None = None,
) -> UnreadableTextError:
    """Return the refusal of `file` with the remedies that work. Blocking. Raises CorpusError if the disk fails.

    `place`: the bytes that had been read.
    `others`: the other files of the data set by their names, to which a setting would apply too.
    If each remedy only leads to another fault, the line names that one too.
    """
    listed = [*(others or {}).items()]
    trial = _Trial(file, reopen, place + _BEYOND, listed[:: 1 + len(listed) // _MAX_OTHERS])
    ways, obstacle = trial.ways(error, {})
    advice = ", or ".join(ways) or obstacle
    return UnreadableTextError(f"{error}; {advice}" if advice else str(error))


@dataclass(frozen=True)
class _Trial:
    """Reads `limit` bytes of a refused file again, and the beginnings of the other files."""

    file: OpenFile
    reopen: Reopen
    limit: int
    others: Sequence[tuple[str, Reopen]]

    def ways(self, error: UnreadableTextError, changed: dict[str, Any]) -> tuple[Sequence[str], str]:
        """Return the advice that works, and the first other fault that was met. `changed`: the settings so far."""
        ways: dict[str, str] = {}  # of the remedies with one wording, only the first that works
        obstacle = ""
        for remedy in error.remedies:
            if (
                remedy.wording in ways
                or remedy.setting in changed
                or {remedy.setting, *changed} >= {"column", "question"}
            ):
                continue
            remedy_settings = remedy.settings
            if self.file.rules.only_prompts:
                remedy_settings.pop("answer", None)
            flags = shell_flags({f"--data.{name}": value for name, value in remedy_settings.items()})
            settings = changed | remedy_settings
            if remedy.setting == "question" and self.file.config.column:
                settings["column"] = ""
                flags += " in place of --data.column"
            failure = self._failure(self.file.path, self.reopen, self.limit, settings)
            cause = str(failure).removeprefix(f"{escaped(self.file.name)}: ")
            advice = remedy.wording.format(flags)
            if failure is None and (other := self._harmed(settings)):
                alike = f"give all files the same {remedy.setting}, or move this one away"
                obstacle = obstacle or f"no setting suits both it and {other}: {alike}"
            elif failure is None:
                ways[remedy.wording] = advice
            elif further := self.ways(failure, settings)[0]:
                ways[remedy.wording] = f"{advice}, and then, for {cause}, {further[0]}"
            elif all(each.setting != remedy.setting for each in failure.remedies):
                obstacle = obstacle or f"with {flags}: {cause}"
        return [*ways.values()], obstacle

    def _harmed(self, settings: dict[str, Any]) -> str | None:
        """Return the name of another file that these settings refuse, or force into a wrong format."""
        for name, reopen in self.others:
            if self._failure(name, reopen, _OTHER_BYTES, settings):
                return name
            if "format" in settings and not self._failure(name, reopen, _OTHER_BYTES, {}):
                with reopen() as raw, reopen() as again:
                    if format_of(self._opened(name, raw, {})) != format_of(self._opened(name, again, settings)):
                        return name
        return None

    def _opened(self, name: str, raw: IO[bytes], settings: dict[str, Any]) -> OpenFile:
        return OpenFile(name, raw, replace(self.file.config, **settings), self.file.rules)

    def _failure(self, name: str, reopen: Reopen, limit: int, settings: dict[str, Any]) -> UnreadableTextError | None:
        """Read up to `limit` bytes of a file with other settings; return why that fails."""
        needs_answers = settings.keys() & {*OF_COLUMNS} and not self.file.rules.only_prompts
        try:
            with reopen() as raw, within_limits(name):
                file = self._opened(name, raw, settings)
                for batch in format_of(file).read(file):
                    if needs_answers and not isinstance(batch, LongDocument):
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
    if file.config.has_wording:  # benchmarks withhold the answers of their tests, and SQuAD 2 has none for many
        chats = [chat for chat in chats if not chat.messages[-1].is_empty]
    sound = 0
    for chat in chats:
        said = {message.role: message.content.strip() for message in chat.messages if not message.is_empty}
        sound += "user" in said and "assistant" in said and said["user"] != said["assistant"]
    if 2 * sound < len(chats):
        raise UnreadableTextError(f"{file.name}: most records lack a question, or an answer that differs from it")
