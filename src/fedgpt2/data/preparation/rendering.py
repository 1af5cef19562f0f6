"""Turn the conversations among a file's documents into text, by the run's chat template."""

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Protocol

from fedgpt2.data.formats.open_file import Batch, Document, LongDocument, is_marked_held_out
from fedgpt2.data.held_out_rows import keys_of
from fedgpt2.data.preparation.relatives import exchanges_of
from fedgpt2.data.preparation.rendered_text import Rendered
from fedgpt2.data.reading_rules import Rules
from fedgpt2.errors import ChatTemplateError, ConversationsError, UnreadableTextError, printable
from fedgpt2.model.chat.messages import ROLES, Chat, Use, system_of
from fedgpt2.model.chat.render import OTHER_TEMPLATE, Failure, Rejection, Span, Worker
from fedgpt2.model.chat.template import ChatTemplate, VariableCount
from fedgpt2.model.chat.transcript import Omission, Transcript, transcribe

_BATCH_CHARACTERS = 8 << 20
_MESSAGE_CHARACTERS = 200  # memory of a message beside its content
_REASONING = ("reasoning_content", "thinking", "reasoning")  # `chat.render` offers each under the others' names
_CHECKED = (
    "tool_calls",
    "tool_call_id",
    "reasoning_content",
)  # keys whose loss `transcribe` finds, or that say nothing
_SURROGATE = re.compile("[\ud800-\udfff]")  # as JSON has where a text was cut within an emoji
_MAX_REJECTED = 0.05  # share of the conversations of a file
BAD = "whose answers are marked as bad"


class _File(Protocol):
    """A file that is being read, such as a `Table`."""

    @property
    def name(self) -> str: ...
    @property
    def rules(self) -> Rules: ...
    @property
    def changes(self) -> Counter[str]: ...


class Renderer:
    """Renders the conversations of one file, and tells it what the template leaves out."""

    def __init__(self, file: _File, variables: VariableCount | None = None, worker: Worker | None = None) -> None:
        """`variables` and `worker` are shared by the files of a data set."""
        self.conversations = 0
        self.rejected = 0
        self.reason = ""  # of the first rejection
        self.left_out: Counter[str] = Counter()  # conversations beside the rejected ones, by reason
        self.systems: set[str] = set()  # the first two different system messages, with "" for none
        self.marked_systems: set[str] = set()  # likewise, of the conversations that are marked as held out
        self._file = file
        self._variables = variables or VariableCount()
        self._worker = worker

    def texts(self, batches: Iterable[Batch]) -> Iterator[Sequence[str] | LongDocument]:
        """Yield the batches with text for each conversation, without those that the template rejects.

        Raises ConversationsError if the rules have no template, ChatTemplateError if it fails, and UnreadableTextError
        if it rejects over 5 % of them or leaves out a message.
        """
        waiting: list[Document] = []
        size = 0
        for batch in batches:
            if isinstance(batch, LongDocument):
                yield batch
            elif not (waiting or any(isinstance(each, Chat) for each in batch)):
                yield [each for each in batch if isinstance(each, str)]
            else:
                template = self._template()
                waiting += batch
                size += sum(map(_characters, batch))
                if size >= _BATCH_CHARACTERS:
                    yield self._render(template, waiting)
                    waiting, size = [], 0
        if waiting:
            yield self._render(self._template(), waiting)
        if self.rejected > _MAX_REJECTED * self.conversations:
            raise UnreadableTextError(
                f"{self._file.name}: the model's chat template rejects {self.rejected:,} of {self.conversations:,} "
                f"conversations ({self.reason}); mend or remove them, or {OTHER_TEMPLATE}"
            )
        if self.rejected:
            self._file.changes[f"conversations are rejected in {self._file.name} (the first in {self.reason})"] += (
                self.rejected
            )

    def _template(self) -> ChatTemplate:
        if self._file.rules.template is None:
            raise ConversationsError(f"{self._file.name}: has conversations, which need a chat template")
        return self._file.rules.template

    def _render(self, template: ChatTemplate, documents: Sequence[Document]) -> list[str]:
        wanted = [each for each in documents if not (isinstance(each, Chat) and is_bad(each))]
        self.left_out += Counter({BAD: len(documents) - len(wanted)})
        self.conversations += sum(not isinstance(each, str) for each in documents)
        system = self._file.rules.system
        replies = self._transcribed(template, [system.added_to(each) for each in wanted if isinstance(each, Chat)])
        texts: list[str] = []
        for document in wanted:
            if isinstance(document, str):
                texts.append(document)
            elif isinstance(reply := next(replies), Rejection):
                self.rejected += 1
                self.reason = self.reason or reply.reason
            else:
                texts.append(reply)
        return texts

    def _transcribed(self, template: ChatTemplate, chats: Sequence[Chat]) -> Iterator[Rendered | Rejection]:
        for chat, result in zip(chats, transcribe(template, chats, self._worker), strict=True):
            where = f"{self._file.name}: {chat.place}"
            if isinstance(result, Failure):
                raise ChatTemplateError(f"{where}: the chat template fails: {result.reason}; {OTHER_TEMPLATE}")
            if isinstance(result, Omission):
                raise UnreadableTextError(
                    f"{where}: the chat template leaves out {printable(result.what)}; "
                    f"change or remove the record, or {OTHER_TEMPLATE}"
                )
            if isinstance(result, Rejection):
                yield Rejection(f"{chat.place}: {result.reason}")
            else:
                self._file.changes.update(remarks_on(chat, result, template))
                self._variables.add(chat.variables, template.source)
                systems = self.marked_systems if is_marked_held_out(chat) else self.systems
                if len(systems) < 2:
                    systems.add(without_surrogates(system_of(chat)))
                yield rendered(chat, result)


def without_surrogates(text: str) -> str:
    """Return a text that UTF-8 can encode, with the same length."""
    return _SURROGATE.sub("\ufffd", text)


def is_bad(chat: Chat) -> bool:
    """Whether marks leave no answer to learn."""
    uses = {message.use for message in chat.messages if message.role == "assistant"}
    return Use.UNWANTED in uses and Use.LEARNT not in uses


def rendered(chat: Chat, transcript: Transcript) -> Rendered:
    def spans(use: Use) -> tuple[Span, ...]:
        return tuple(span for i, each in transcript.answers.items() if chat.messages[i].use is use for span in each)

    text = Rendered(without_surrogates(transcript.text))
    text.learnt = spans(Use.LEARNT)
    text.unwanted = spans(Use.UNWANTED)
    text.exchanges = exchanges_of(chat.messages)
    text.keys = keys_of(chat)
    text.side = chat.side
    text.turns = tuple(each[-1][1] for each in transcript.answers.values())
    return text


def remarks_on(chat: Chat, transcript: Transcript, template: ChatTemplate) -> list[str]:
    """Return what the user should know of a conversation, each as the words after a number."""
    roles = {message.role for message in chat.messages if not message.is_empty}
    answered = "assistant" in roles
    has_empty = any(message.role == "assistant" and message.is_empty for message in chat.messages)
    remarks = {
        "have an empty answer, which is not learnt": has_empty,
        "have an answer but no question": answered and roles <= {"system", "assistant"},
        "end with a message that gets no answer": answered and chat.messages[-1].role != "assistant",
        "have a role other than system, user, assistant and tool, which is no answer": not roles <= ROLES,
        "get an end token after an answer, where the template writes none": transcript.added_ends,
        "have an answer that does not follow the generation prompt; check enable_thinking": transcript.unprompted,
        "lose reasoning that the template leaves out": transcript.lost_reasoning,
        "lose their tools, which the template leaves out and no answer calls": transcript.lost_tools,
    }
    for key in sorted({key for message in chat.messages for key in message.further}.difference(_CHECKED)):
        is_read = any(name in template.source for name in (_REASONING if key in _REASONING else [key]))
        remarks[f"lose the key {key[:40]}, which the template does not read"] = not is_read
    return [f"conversations {remark}" for remark, applies in remarks.items() if applies]


def _characters(document: Document) -> int:
    if isinstance(document, str):
        return len(document) + 1
    beside = [document.tools, document.others, *(message.further for message in document.messages)]
    return sum(len(message.content) + _MESSAGE_CHARACTERS for message in document.messages) + len(str(beside))
