"""A conversation with a model."""

from collections.abc import Iterator, Mapping
from typing import Any

from fedgpt2.api.models import LanguageModel
from fedgpt2.errors import ChatTemplateError
from fedgpt2.model.chat.render import render
from fedgpt2.model.chat.stops import stops_of, until
from fedgpt2.model.chat.template import PLAIN, Message
from fedgpt2.model.pretrained.tokenizer import added_ids
from fedgpt2.model.sample import Sampling, write

__all__ = ["Dialogue"]


class Dialogue:
    """Keeps the turns, and gives them to the model in its chat template, or in the plain one if it has none."""

    def __init__(
        self, model: LanguageModel, sampling: Sampling, system: str = "", variables: Mapping[str, Any] | None = None
    ) -> None:
        """`system`: the first message; empty: the template's default. Blocking. Raises ChatTemplateError.

        `variables` of the template override those with which the model was trained.
        """
        self._network = model.network
        self._tokenizer = model.tokenizer.for_prompts()
        self._template = model.template or PLAIN
        self._variables = model.usage.with_variables(variables).extras.variables
        self._sampling = sampling
        self._stops = [*stops_of(self._template, added_ids(model.tokenizer)), *model.generation.stops]
        self._messages = [Message("system", system)] if system else []

    def answer(self, question: str) -> Iterator[str]:
        """Yield the answer in pieces; the conversation keeps it once it is whole. Raises ChatTemplateError."""
        asked = [*self._messages, Message("user", question)]
        written = write(self._network, self._tokenizer, self._prompt(asked), self._sampling)
        answer = ""
        for piece in until(written, self._stops):
            shown = piece if answer else piece.lstrip()
            answer += shown
            yield shown
        self._messages = [*asked, Message("assistant", answer)]

    def _prompt(self, messages: list[Message]) -> list[int]:
        """Return the tokens of `apply_chat_template`, which adds no BOS token: that is the template's task."""
        text = render(self._template, messages, prompt=True, variables=self._variables)
        tokens: list[int] = self._tokenizer.encode(text).tolist()
        if not tokens:
            raise ChatTemplateError("the model's chat template makes no text of the conversation; leave --chat out")
        if self._template != PLAIN:
            return tokens
        begin = self._tokenizer.begin  # this template has no special token, and its text is trained on as a document
        return [self._tokenizer.end_of_text if begin is None else begin, *tokens]
