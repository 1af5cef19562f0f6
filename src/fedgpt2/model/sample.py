"""Generate text with a model, one token at a time."""

import math
from collections.abc import Iterator
from functools import partial

import torch
import torch.nn.functional as F
from jaxtyping import Float, Int
from torch import Tensor

from fedgpt2.errors import UsageError
from fedgpt2.model.gpt2 import GPT2

__all__ = ["generate"]


def generate(
    model: GPT2,
    prompt: Int[Tensor, " t"],
    n: int,
    *,
    temperature: float = 1.0,
    top_k: int = 0,
    generator: torch.Generator,
) -> Iterator[int]:
    """Yield `n` sampled tokens that continue `prompt`, each as soon as it is drawn.

    `temperature` 0 takes the most likely token; `top_k` 0 allows all tokens. The model has a context of at most
    `block_size` tokens; when it is full, only the last `block_size` / 2 tokens are kept. `generator` must be on the
    CPU. Raises UsageError for an empty prompt, and if `n`, `temperature` or `top_k` is negative or infinite.
    """
    if len(prompt) == 0 or n < 0 or top_k < 0 or not 0 <= temperature < math.inf:
        raise UsageError("sampling needs a prompt; length, temperature and top_k must be finite and not negative")

    def draws() -> Iterator[int]:
        most = model.shape.block_size
        tokens, context = prompt.cpu().long(), _Context(model)
        unread = tokens[-most:]
        for _ in range(n):
            if context.length + len(unread) > most:
                unread, context = tokens[-max(1, most // 2) :], _Context(model)
            unread = _draw(context.read(unread), temperature, top_k, generator)
            tokens = torch.cat([tokens, unread])
            yield int(unread)

    return draws()


class _Context:
    """A key-value cache: keeps the keys and values of the tokens read, so that they are not computed again."""

    def __init__(self, model: GPT2) -> None:
        self.length = 0
        self._model = model
        self._past: list[Float[Tensor, "2 1 h s e"] | None] = [None] * model.shape.n_layer

    @torch.no_grad()
    def read(self, tokens: Int[Tensor, " t"]) -> Float[Tensor, " v"]:
        """Read tokens (one per call after the first call) and return the logits of the next token, fp32 on the CPU."""
        model, tokens = self._model, tokens.to(self._model.device)
        positions = torch.arange(self.length, self.length + len(tokens), device=tokens.device)
        x = (model.wte(tokens) + model.wpe(positions))[None]
        for i, block in enumerate(model.h):
            x = block(x, partial(self._attend, i))
        self.length += len(tokens)
        return model.logits(model.ln_f(x[:, -1]))[0].float().cpu()

    def _attend(self, i: int, qkv: Float[Tensor, "1 t 3 h e"]) -> Float[Tensor, "1 t c"]:
        q, *new = qkv.permute(2, 0, 3, 1, 4)
        past = self._past[i]
        self._past[i] = known = torch.stack(new) if past is None else torch.cat([past, torch.stack(new)], 3)
        return F.scaled_dot_product_attention(q, known[0], known[1], is_causal=past is None).transpose(1, 2).flatten(2)


def _draw(scores: Tensor, temperature: float, top_k: int, generator: torch.Generator) -> Int[Tensor, "1"]:
    if temperature == 0:
        return scores.argmax()[None]
    tokens = scores.topk(top_k).indices if 0 < top_k < len(scores) else torch.arange(len(scores))
    # subtract the best score, in float64, so that no temperature leads to NaN
    ratios = (scores[tokens] - scores.max()).double() / temperature
    return tokens[torch.multinomial(torch.softmax(ratios, -1).float(), 1, generator=generator)]
