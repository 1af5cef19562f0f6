"""Generate text with a model: for one prompt as it is written, or for many in batches."""

import codecs
import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import takewhile

import torch
from jaxtyping import Float, Int
from torch import Tensor

from fedgpt2.batch import Batch
from fedgpt2.errors import UsageError
from fedgpt2.model.batch_decoding import BATCH_TOKENS, Decoding, batches_of
from fedgpt2.model.chat.stops import until
from fedgpt2.model.device.failures import out_of_memory
from fedgpt2.model.device.precision import gradient_precision
from fedgpt2.model.inference_pass_size import decoding_tokens
from fedgpt2.model.network import Network
from fedgpt2.model.precision_check import UNCHECKED, measure_precision
from fedgpt2.model.tokenizer.interface import Tokenizer


@dataclass(frozen=True, kw_only=True)
class Sampling:
    """How many tokens are drawn at most, and how; see `generate`."""

    tokens: int
    temperature: float
    top_k: int
    generator: torch.Generator
    top_p: float = 1.0
    min_p: float = 0.0
    repetition_penalty: float = 1.0
    ends: Sequence[int] = ()  # tokens that end the text, beside the tokeniser's end of text


@dataclass(frozen=True)
class Written:
    """What a model has written after a prompt."""

    text: str
    is_cut: bool  # whether the limit of tokens has ended it


def write(model: Network, tokenizer: Tokenizer, prompt: Sequence[int], sampling: Sampling) -> Iterator[str]:
    """Yield the text that continues `prompt`, in pieces, up to a token that ends it. Raises as `generate` does."""
    drawn = generate(
        model,
        torch.tensor(prompt),
        sampling.tokens,
        temperature=sampling.temperature,
        top_k=sampling.top_k,
        top_p=sampling.top_p,
        min_p=sampling.min_p,
        repetition_penalty=sampling.repetition_penalty,
        generator=sampling.generator,
    )
    decoder = codecs.getincrementaldecoder("utf-8")("replace")  # a character may be split into several tokens
    ends = {tokenizer.end_of_text, *sampling.ends}
    for token in takewhile(lambda token: token not in ends, drawn):
        yield decoder.decode(tokenizer.decode([token]))
    yield decoder.decode(b"", final=True)


def write_each(
    model: Network,
    tokenizer: Tokenizer,
    prompts: Sequence[Sequence[int]],
    sampling: Sampling,
    stops: Sequence[str] = (),
    progress: Callable[[float], None] = lambda _: None,
) -> list[Written]:
    """Continue the prompts in batches, each up to a token that ends it or one of the `stops`.

    Up to rounding, each gets the text that `write` gives it alone from the seed of `sampling.generator`. A prompt that
    is repeated gets the following seeds. `progress` gets the share of the prompts that is done.
    Raises as `generate` does.
    """
    _check(prompts, sampling)
    seen: Counter[tuple[int, ...]] = Counter()
    texts = []
    for prompt in map(tuple, prompts):
        texts.append(_Text(prompt, sampling.generator.initial_seed() + seen[prompt]))
        seen[prompt] += 1

    lengths = [len(prompt) for prompt in prompts]
    tokens = decoding_tokens(
        model, min(max(lengths, default=0) + sampling.tokens, model.shape.block_size), BATCH_TOKENS
    )
    batches = batches_of(lengths, sampling.tokens, can_pad=model.can_pad, tokens=tokens)
    waiting = [[texts[number] for number in batch] for batch in batches]
    while waiting:
        batch = waiting.pop(0)
        later = sum(map(len, waiting))
        try:
            for left in _write_batch(model, tokenizer, batch, sampling, stops):
                progress(1 - (later + left) / len(texts))
        except RuntimeError as error:
            if len(batch) == 1 or not out_of_memory(error):
                raise
            waiting[:0] = [batch[: len(batch) // 2], batch[len(batch) // 2 :]]
    return [text.written for text in texts]


@dataclass
class _Text:
    prompt: Sequence[int]
    seed: int
    written: Written = Written("", is_cut=True)


def _write_batch(
    model: Network, tokenizer: Tokenizer, texts: Sequence[_Text], sampling: Sampling, stops: Sequence[str]
) -> Iterator[float]:
    """Set what is `written` of each text. Yield the work that is left after each step, in whole texts."""
    # Rounding to 16 bits changes the answers where two tokens are almost equally likely. A GPU needs it for its speed.
    precision = "fp32" if model.device.type == "cpu" else _precision(model, texts[0].prompt)
    decoding = Decoding(model, [text.prompt for text in texts], precision)
    generators = [torch.Generator().manual_seed(text.seed) for text in texts]
    ends = {tokenizer.end_of_text, *sampling.ends}
    encoded_stops = [stop.encode(errors="replace") for stop in stops if stop]
    contents = [b""] * len(texts)
    going = list(range(len(texts)))  # the number of the text in each row
    for step in range(1, sampling.tokens + 1):
        rows = []
        for row, token in enumerate(_step(decoding, sampling, [generators[number] for number in going])):
            if token not in ends:
                contents[going[row]] += tokenizer.decode([token])
                if not any(stop in contents[going[row]] for stop in encoded_stops):
                    rows.append(row)
        if 0 < len(rows) < len(going):
            decoding.keep(rows)
        going = [going[row] for row in rows]
        yield len(going) * (1 - step / sampling.tokens)
        if not going:
            break
    for number, (text, content) in enumerate(zip(texts, contents, strict=True)):
        text.written = Written("".join(until([content.decode(errors="replace")], stops)), is_cut=number in going)


def generate(
    model: Network,
    prompt: Int[Tensor, " t"],
    n: int,
    *,
    temperature: float = 1.0,
    top_k: int = 0,
    top_p: float = 1.0,
    min_p: float = 0.0,
    repetition_penalty: float = 1.0,
    generator: torch.Generator,
) -> Iterator[int]:
    """Yield `n` sampled tokens that continue `prompt`, each as soon as it is drawn.

    `temperature` 0 takes the most likely token; `top_k` 0 allows all tokens. Of these, only the fewest that have the
    probability `top_p` together are drawn, and none with less than `min_p` times the highest probability. As in
    transformers, `repetition_penalty` lowers the logits of all tokens so far, those of the prompt too.

    The model has a context of at most `block_size` tokens; when it is full, only the last `block_size` / 2 tokens are
    kept. `generator` must be on the CPU. Raises UsageError for an empty prompt, and for a setting out of its range.
    """
    sampling = Sampling(
        tokens=n,
        temperature=temperature,
        top_k=top_k,
        top_p=top_p,
        min_p=min_p,
        repetition_penalty=repetition_penalty,
        generator=generator,
    )
    tokens = prompt.tolist()
    _check([tokens], sampling)

    def draws() -> Iterator[int]:
        decoding = Decoding(model, [tokens], _precision(model, tokens))
        for _ in range(n):
            yield from _step(decoding, sampling, [generator])

    return draws()


def _check(prompts: Sequence[Sequence[int]], sampling: Sampling) -> None:
    if not all(prompts) or sampling.tokens < 0 or sampling.top_k < 0 or not 0 <= sampling.temperature < math.inf:
        raise UsageError("sampling needs a prompt; length, temperature and top_k must be finite and not negative")
    if not (0 <= sampling.top_p <= 1 and 0 <= sampling.min_p <= 1 and 0 < sampling.repetition_penalty < math.inf):
        raise UsageError("top_p and min_p must be from 0 to 1, and repetition_penalty must be above 0")


def _precision(model: Network, prompt: Sequence[int]) -> str:
    """Prefer the type in which the matrices are held: in any other, each token would convert them all."""
    precision = gradient_precision(model.device) if model.shape.lora else "fp32"
    if precision == "bf16" and model.device.type == "cuda" and model.head.dtype == torch.float16:
        precision = "fp16"
    context = prompt[-model.shape.block_size :]
    window = torch.tensor([[*context, context[0]]])  # so that even a single token has a target
    return measure_precision(model, Batch(window.numpy()), precision, UNCHECKED).precision


def _step(decoding: Decoding, sampling: Sampling, generators: Sequence[torch.Generator]) -> list[int]:
    """Add a token to each text, drawn by its generator, and return these tokens."""
    scores = decoding.next_logits()
    if (penalty := sampling.repetition_penalty) != 1:
        seen = scores.gather(1, decoding.tokens)
        scores.scatter_(1, decoding.tokens, torch.where(seen < 0, seen * penalty, seen / penalty))
    if sampling.temperature == 0:
        tokens = scores.argmax(1)
    else:
        pairs = zip(scores.cpu(), generators, strict=True)
        tokens = torch.cat([_draw(row, sampling, generator) for row, generator in pairs])
    decoding.append(tokens)
    drawn: list[int] = tokens.tolist()
    return drawn


def _draw(scores: Float[Tensor, " v"], sampling: Sampling, generator: torch.Generator) -> Int[Tensor, "1"]:
    tokens = scores.topk(sampling.top_k).indices if 0 < sampling.top_k < len(scores) else torch.arange(len(scores))
    # subtract the best score, in float64, so that no temperature leads to NaN
    ratios = (scores[tokens] - scores.max()).double() / sampling.temperature
    chances = torch.softmax(ratios, -1).float()
    if sampling.top_p < 1:
        ordered, order = chances.sort(descending=True)
        chances[order[1:][ordered.cumsum(0)[:-1] >= sampling.top_p]] = 0
    chances[chances < sampling.min_p * chances.max()] = 0
    return tokens[torch.multinomial(chances, 1, generator=generator)]
