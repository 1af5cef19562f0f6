"""A model of this package as a model of lm-evaluation-harness. It answers as the harness's own `hf` model does."""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
from lm_eval.api.instance import Instance
from lm_eval.api.model import TemplateLM
from lm_eval.models.utils import normalize_gen_kwargs

from fedgpt2.errors import UsageError
from fedgpt2.model.chat.messages import Chat, Message
from fedgpt2.model.chat.stops import until
from fedgpt2.model.device.selection import device_errors
from fedgpt2.model.generation import Sampling, write, write_each
from fedgpt2.model.likelihood import Likelihood, likelihoods
from fedgpt2.model.network import Network
from fedgpt2.model.tokenizer.interface import Tokenizer

_TOP_K = 50  # what transformers, and so the harness's own model, samples from unless a task says otherwise
# The options of a request
_KNOWN = {"until", "max_gen_toks", "max_length", "do_sample", "temperature", "top_k", "top_p", "repetition_penalty"}
_NEUTRAL = {"num_beams": 1, "num_return_sequences": 1, "min_p": 0}  # values without effect


@dataclass(frozen=True)
class ChatPrompts:
    """How a model is asked in its chat template."""

    text: Callable[[Chat], str]  # up to the beginning of the answer
    encode: Callable[[str], list[int]]  # the tokens of such a text
    stops: Sequence[str]  # texts that end an answer
    gap: str  # what the template writes between its generation prompt and an answer


class _Question(NamedTuple):
    """A request for generation."""

    start: list[int]  # the tokens to continue
    sampling: Sampling
    stops: tuple[str, ...]
    gap: str  # what the prompt has already, although the model will write it


class HarnessModel(TemplateLM):  # type: ignore[misc]  # the harness has no types
    """Answers the three kinds of request: likelihood of a continuation, likelihood of a text, and generation."""

    def __init__(
        self,
        model: Network,
        tokenizer: Tokenizer,
        progress: Callable[[float], None],
        first_token: int | None = None,
        end_tokens: Sequence[int] = (),
        chat: ChatPrompts | None = None,
        repetition_penalty: float = 1.0,
    ) -> None:
        """`progress` gets the share of the current requests that is done.

        `first_token` stands before a text without context, and `end_tokens` end an answer; by default the end of text.
        With `chat`, the tasks are asked in the chat template. `repetition_penalty`: that of the model's settings.
        """
        super().__init__()
        self.chat = chat
        self._model = model
        self._tokenizer = tokenizer
        self._progress = progress
        self._first_token = tokenizer.end_of_text if first_token is None else first_token
        self._end_tokens = end_tokens
        self._repetition_penalty = repetition_penalty
        self._generator = torch.Generator().manual_seed(0)  # so that the scores can be repeated

    @property
    def eot_token_id(self) -> int:
        """The end of a text."""
        return self._tokenizer.end_of_text

    @property
    def prefix_token_id(self) -> int:
        """The token before a text without context."""
        return self._first_token

    @property
    def tokenizer_name(self) -> str:
        """A part of the key under which the harness could cache prompts; it is not asked to."""
        return "fedgpt2"

    def apply_chat_template(self, chat_history: Sequence[Mapping[str, str]], add_generation_prompt: bool = True) -> str:
        """Return the prompt of a conversation. Without `add_generation_prompt`, its last message begins the answer."""
        if self.chat is None:
            raise UsageError("a task needs the chat template; add --chat")
        messages = [Message(message["role"], message["content"]) for message in chat_history]
        begun = "" if add_generation_prompt else messages.pop().content
        # The harness puts nothing before the answers that it scores, and moves a space from the prompt to them.
        return self.chat.text(Chat(messages)) + self.chat.gap + begun

    def _encode_pair(self, context: str, continuation: str) -> tuple[list[int], list[int]]:
        if self.chat is None:
            return super()._encode_pair(context, continuation)  # type: ignore[no-any-return]
        start = self.chat.encode(context.rstrip())
        return start, self.chat.encode(context + continuation)[len(start) :]

    def tok_encode(self, string: str, add_special_tokens: bool | None = None, **_options: object) -> list[int]:
        """Tokenise a text, by default with the BOS token that transformers adds."""
        if add_special_tokens is not False:
            return self._tokenizer.encode_prompt(string)
        tokens: list[int] = self._tokenizer.encode(string).tolist()
        return tokens

    def loglikelihood_rolling(self, requests: Sequence[Instance]) -> list[float]:
        """Return the log-likelihood of each whole text."""
        # The harness's own model puts its prefix even before a BOS token, and scores compare only if we do the same.
        texts = [(None, [self._first_token], self.tok_encode(request.args[0])) for request in requests]
        return [found.log_probability for found in self._loglikelihood_tokens(texts)]

    def generate_until(self, requests: Sequence[Instance]) -> list[str]:
        """Continue each prompt as its task asks. Raises UsageError for an option that cannot be followed."""
        questions = [self._question(each.args[0], normalize_gen_kwargs(each.args[1])) for each in requests]
        answers: dict[int, str] = {}

        def progress(count: int, share: float) -> None:
            self._progress((len(answers) + share * count) / len(questions))

        for numbers in self._groups(questions):
            with device_errors(self._model.device):
                texts = self._write([questions[number] for number in numbers], partial(progress, len(numbers)))
            answers |= {each: text.removeprefix(questions[each].gap) for each, text in zip(numbers, texts, strict=True)}
            self._progress(len(answers) / len(questions))
        return [answers[number] for number in range(len(questions))]

    def _loglikelihood_tokens(
        self, requests: Sequence[tuple[object, list[int], list[int]]], **_options: object
    ) -> list[Likelihood]:
        pairs = [(context or [self._first_token], continuation) for _, context, continuation in requests]
        with device_errors(self._model.device):
            return likelihoods(self._model, pairs, self._progress)

    def _question(self, prompt: str, options: Mapping[str, Any]) -> _Question:
        _check(options)
        most = options["max_gen_toks"]
        room = self._model.shape.block_size - most  # for the prompt, if the whole answer is to fit the context
        tokens = self.chat.encode(prompt.removesuffix(self.chat.gap)) if self.chat else self.tok_encode(prompt)
        start = (tokens or [self._first_token])[-room if room > 0 else 0 :]
        sampling = Sampling(
            tokens=max(0, options["max_length"] - len(start)) if "max_length" in options else most,
            temperature=float(options.get("temperature", 0.0)),
            top_k=max(0, options.get("top_k", _TOP_K) or 0),
            top_p=options.get("top_p") or 1.0,
            repetition_penalty=options.get("repetition_penalty") or self._repetition_penalty,
            ends=tuple(self._end_tokens),
            generator=self._generator,
        )
        stops = (*options["until"], *(self.chat.stops if self.chat else ()))
        gap = self.chat.gap if self.chat and prompt.endswith(self.chat.gap) else ""
        return _Question(start, sampling, stops, gap)

    def _groups(self, questions: Sequence[_Question]) -> list[list[int]]:
        """Return the numbers of the questions that are answered together: on CUDA, greedy ones with equal settings.

        Random answers take their draws from one generator in turn.
        """
        groups: dict[object, list[int]] = defaultdict(list)
        for number, question in enumerate(questions):
            can_join = self._model.device.type == "cuda" and question.sampling.temperature == 0
            groups[(question.sampling, question.stops) if can_join else number].append(number)
        return list(groups.values())

    def _write(self, questions: Sequence[_Question], progress: Callable[[float], None]) -> list[str]:
        """Return the answers of one of the `_groups`."""
        start, sampling, stops, _ = questions[0]
        if len(questions) == 1:
            return ["".join(until(write(self._model, self._tokenizer, start, sampling), stops))]
        starts = [question.start for question in questions]
        return [each.text for each in write_each(self._model, self._tokenizer, starts, sampling, stops, progress)]


def _check(options: Mapping[str, Any]) -> None:
    """Raise UsageError for an option that would change the answers, and so must not be ignored."""
    for name, value in options.items():
        if name not in _KNOWN and value not in (None, _NEUTRAL.get(name)):
            raise UsageError(f"--tasks: a task generates with {name} {value}; give an export to lm_eval --model hf")
