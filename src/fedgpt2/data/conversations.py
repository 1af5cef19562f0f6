"""Turn the conversations among a file's documents into text, by the run's chat template."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from fedgpt2.chat.render import Rejection, render_each
from fedgpt2.chat.template import ChatTemplate, Conversation
from fedgpt2.data.formats.base import Batch, Document, LongDocument, OpenFile
from fedgpt2.errors import ConversationsError, UnreadableTextError

__all__ = ["Rendered", "Renderer"]

_BATCH_CHARACTERS = 8 << 20  # each batch starts a process
_MESSAGE_CHARACTERS = 200  # memory of a message beside its content
_REASONING = ("reasoning_content", "thinking", "reasoning")  # `chat.render` offers each under the others' names


class Rendered(str):
    """The text of a conversation. Under `Rules.whole` it knows where its answers are, in characters."""

    learnt: tuple[tuple[int, int], ...] = ()  # start and stop of each answer to learn, with its end token
    unwanted: tuple[tuple[int, int], ...] = ()  # of the answers that are marked as bad, which no loss may count
    turns: tuple[int, ...] = ()  # the end of each turn of the assistant, where the text may be cut


class Renderer:
    """Renders the conversations of one file, and tells it what the template leaves out."""

    def __init__(self, file: OpenFile) -> None:
        self.conversations = 0
        self.rejected = 0
        self.reason = ""  # of the first rejection
        self.left_out: Counter[str] = Counter()  # conversations beside the rejected ones, by reason
        self._file = file

    def texts(self, batches: Iterable[Batch]) -> Iterator[Sequence[str] | LongDocument]:
        """Yield the batches with text for each conversation, without those that the template rejects.

        Raises ConversationsError if the rules have no template, ChatTemplateError if it fails, and UnreadableTextError
        if it rejects most conversations.
        """
        waiting: list[Document] = []
        size = 0
        for batch in batches:
            if isinstance(batch, LongDocument):
                yield batch
            elif not self._file.layouts:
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
        if 2 * self.rejected > self.conversations:
            raise UnreadableTextError(
                f"{self._file.name}: the model's chat template rejects {self.rejected:,} of {self.conversations:,} "
                f"conversations ({self.reason})"
            )

    def _template(self) -> ChatTemplate:
        if self._file.rules.template is None:
            raise ConversationsError(f"{self._file.name}: has conversations, which need a chat template")
        return self._file.rules.template

    def _render(self, template: ChatTemplate, documents: Sequence[Document]) -> list[str]:
        conversations = [each for each in documents if not isinstance(each, str)]
        self.conversations += len(conversations)
        self._count_unread(template, conversations)
        replies = render_each(template, conversations)
        texts: list[str] = []
        for document in documents:
            if isinstance(document, str):
                texts.append(document)
            elif isinstance(reply := next(replies), Rejection):
                self.rejected += 1
                self.reason = self.reason or reply.reason
            else:
                texts.append(Rendered(reply))
        return texts

    def _count_unread(self, template: ChatTemplate, conversations: Iterable[Conversation]) -> None:
        """Count the further keys of messages, such as `tool_calls`, that the template never names."""
        for conversation in conversations:
            for key in {key for message in conversation for key in message.further}:
                if not any(name in template.source for name in (_REASONING if key in _REASONING else [key])):
                    self._file.changes[f"conversations lose the key {key[:40]}, which the template does not read"] += 1


def _characters(document: Document) -> int:
    if isinstance(document, str):
        return len(document) + 1
    return sum(len(message.content) + _MESSAGE_CHARACTERS for message in document)
