"""Ask a model in its chat template, as it was trained."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from msgspec import structs

from fedgpt2.api.language_model import LanguageModel
from fedgpt2.errors import ChatTemplateError
from fedgpt2.model.chat.messages import Chat, Message
from fedgpt2.model.chat.render import OTHER_TEMPLATE, Failure, Rejection, Worker, render_chats
from fedgpt2.model.chat.stops import stops_of, until
from fedgpt2.model.chat.template import PLAIN
from fedgpt2.model.generation import Sampling, write
from fedgpt2.model.pretrained.tokenizer import added_ids


class Prompter:
    """Makes the prompts of conversations, in the model's chat template or in the plain one. All methods block."""

    def __init__(
        self, model: LanguageModel, system: str | None = None, variables: Mapping[str, Any] | None = None
    ) -> None:
        """Raises ChatTemplateError.

        `system`: see `LanguageModel.system_message`.
        `variables` of the template override those of a conversation, and those with which the model was trained.
        """
        self.tokenizer = model.tokenizer.for_prompts()
        self.template = model.template or PLAIN
        self.turn_ends = stops_of(self.template, added_ids(model.tokenizer))
        self.stops = [*self.turn_ends, *model.generation.stops]
        self._system = model.system_message(system)
        self._trained = model.usage.extras.variables
        self._typed = {**(variables or {}), "add_generation_prompt": True}

    def texts(self, chats: Iterable[Chat], worker: Worker | None = None) -> Iterator[str | Rejection]:
        """Yield the text after which the model answers each conversation. Raises ChatTemplateError."""
        asked = (
            structs.replace(self._system.added_to(chat), variables=self._trained | chat.variables | self._typed)
            for chat in chats
        )
        for reply in render_chats(self.template, asked, worker):
            if isinstance(reply, Failure):
                raise ChatTemplateError(f"the chat template fails: {reply.reason}; {OTHER_TEMPLATE}")
            yield reply if isinstance(reply, Rejection) else reply.text

    def encode(self, text: str) -> list[int]:
        """Return the tokens of `apply_chat_template`, which adds no BOS token: that is the template's task."""
        tokens: list[int] = self.tokenizer.encode(text).tolist()
        if not tokens:
            raise ChatTemplateError(f"the model's chat template makes no text of the conversation; {OTHER_TEMPLATE}")
        if self.template != PLAIN:
            return tokens
        begin = self.tokenizer.begin  # this template has no special token, and its text is trained on as a document
        return [self.tokenizer.end_of_text if begin is None else begin, *tokens]

    def prompts(self, chats: Iterable[Chat]) -> Iterator[list[int] | Rejection]:
        """Yield the tokens of each of the `texts`. Raises ChatTemplateError."""
        for text in self.texts(chats):
            yield text if isinstance(text, Rejection) else self.encode(text)

    def accepted_texts(self, chats: Iterable[Chat], worker: Worker | None = None) -> Iterator[str]:
        """Do as `texts`, but raise ChatTemplateError for a rejection too."""
        for text in self.texts(chats, worker):
            if isinstance(text, Rejection):
                raise ChatTemplateError(f"the chat template rejects the conversation: {text.reason}")
            yield text


class Dialogue:
    """A conversation with a model, which keeps its turns."""

    def __init__(
        self,
        model: LanguageModel,
        sampling: Sampling,
        system: str | None = None,
        variables: Mapping[str, Any] | None = None,
    ) -> None:
        """`system` and `variables`: see `Prompter`. Blocking. Raises ChatTemplateError."""
        self._network = model.network
        self._prompter = Prompter(model, system, variables)
        self._sampling = sampling
        self._messages: list[Message] = []

    def forget(self) -> None:
        """Begin a new conversation."""
        self._messages = []

    def answer(self, question: str) -> Iterator[str]:
        """Yield the answer in pieces; the conversation keeps it once it is whole. Raises ChatTemplateError."""
        prompter = self._prompter
        asked = [*self._messages, Message("user", question)]
        (text,) = prompter.accepted_texts([Chat(asked)])
        written = write(self._network, prompter.tokenizer, prompter.encode(text), self._sampling)
        answer = ""
        for piece in until(written, prompter.stops):
            shown = piece if answer else piece.lstrip()
            answer += shown
            yield shown
        self._messages = [*asked, Message("assistant", answer)]
