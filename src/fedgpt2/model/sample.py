"""Generate text with a model, one token at a time."""

import codecs
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import takewhile

import torch
from jaxtyping import Float, Int
from torch import Tensor

from fedgpt2.batch import Batch
from fedgpt2.errors import UsageError
from fedgpt2.model.hardware import gradient_precision
from fedgpt2.model.loss import arithmetic
from fedgpt2.model.network import Network, Reader
from fedgpt2.model.precision import measure_precision
from fedgpt2.model.tokenizer.base import Tokenizer

__all__ = ["Sampling", "generate", "write"]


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
    if len(prompt) == 0 or n < 0 or top_k < 0 or not 0 <= temperature < math.inf:
        raise UsageError("sampling needs a prompt; length, temperature and top_k must be finite and not negative")
    if not (0 <= top_p <= 1 and 0 <= min_p <= 1 and 0 < repetition_penalty < math.inf):
        raise UsageError("top_p and min_p must be from 0 to 1, and repetition_penalty must be above 0")

    def draws() -> Iterator[int]:
        most = model.shape.block_size
        tokens, read, length = prompt.cpu().long(), model.reader(), 0
        unread = tokens[-most:]
        precision = _precision(model, unread)
        for _ in range(n):
            if length + len(unread) > most:
                unread, read, length = tokens[-max(1, most // 2) :], model.reader(), 0
            length += len(unread)
            scores = _next_logits(model, read, unread, precision)
            if precision == "fp16" and not scores.isfinite().all():
                precision = "fp32"
                read = model.reader()
                scores = _next_logits(model, read, tokens[-length:], precision)
            seen = scores[tokens]
            scores[tokens] = torch.where(seen < 0, seen * repetition_penalty, seen / repetition_penalty)
            unread = _draw(scores, temperature, top_k, top_p, min_p, generator)
            tokens = torch.cat([tokens, unread])
            yield int(unread)

    return draws()


def _precision(model: Network, prompt: Int[Tensor, " t"]) -> str:
    """Prefer the type in which the matrices are held: in any other, each token would convert them all."""
    precision = gradient_precision(model.device) if model.shape.lora else "fp32"
    if precision == "bf16" and model.device.type == "cuda" and model.head.dtype == torch.float16:
        precision = "fp16"
    window = torch.cat([prompt, prompt[:1]])  # so that even a single token has a target
    return measure_precision(model, Batch(window[None].numpy()), precision).precision


@torch.no_grad()
def _next_logits(model: Network, read: Reader, tokens: Int[Tensor, " t"], precision: str) -> Float[Tensor, " v"]:
    """Read `tokens`, and return the logits of the next token, fp32 on the CPU."""
    with arithmetic(model.device, precision):
        return model.logits(read(tokens.to(model.device)))[0].float().cpu()


def _draw(
    scores: Tensor, temperature: float, top_k: int, top_p: float, min_p: float, generator: torch.Generator
) -> Int[Tensor, "1"]:
    if temperature == 0:
        return scores.argmax()[None]
    tokens = scores.topk(top_k).indices if 0 < top_k < len(scores) else torch.arange(len(scores))
    # subtract the best score, in float64, so that no temperature leads to NaN
    ratios = (scores[tokens] - scores.max()).double() / temperature
    chances = torch.softmax(ratios, -1).float()
    if top_p < 1:
        ordered, order = chances.sort(descending=True)
        chances[order[1:][ordered.cumsum(0)[:-1] >= top_p]] = 0
    chances[chances < min_p * chances.max()] = 0
    return tokens[torch.multinomial(chances, 1, generator=generator)]
