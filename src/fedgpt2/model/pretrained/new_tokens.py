"""Choose the tokens whose embeddings are trained beside adapters: those that the base has never seen. Blocking."""

from collections.abc import Callable, Collection, Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from msgspec import structs
from torch import Tensor

from fedgpt2.batch import Batch
from fedgpt2.config.model import Model, preset_of
from fedgpt2.errors import ChatTemplateError, UsageError
from fedgpt2.model.chat.messages import Message
from fedgpt2.model.chat.render import render
from fedgpt2.model.chat.stops import end_of_turn
from fedgpt2.model.chat.template import ChatTemplate
from fedgpt2.model.lora.adapters import adapters_of
from fedgpt2.model.lora.frozen_base import stored_base
from fedgpt2.model.pretrained.chat_template import read_template
from fedgpt2.model.pretrained.json_files import read_json
from fedgpt2.model.pretrained.tokenizer import added_ids
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.model.tokenizer.interface import Tokenizer
from fedgpt2.types import MOST_NEW_TOKENS

_UNTRAINED = 0.05  # of the usual distance between two rows; trained ones never come so close to each other
_COMPARED = 1024  # rows at the end of an embedding, where the unused ones are


def knows_template(folder: Path, tokenizer: Tokenizer, ends: Collection[int]) -> bool:
    """Whether a model is tuned for chat: one of its end tokens `ends` closes an answer in the template in `folder`."""
    template = read_template(folder)
    added = added_ids(tokenizer)
    try:
        closing = template and end_of_turn(template, added)
    except ChatTemplateError:  # a run on conversations reports that, and one on plain text needs no template
        return False
    return added.get(closing or "") in ends


def stated_tokens(folder: Path, rows: int, tokenizer: Tokenizer, embeddings: str) -> tuple[int, ...]:
    """Return the ids of the new tokens that the files in `folder` show without the weights. Raises UsageError.

    `rows`: those of the stored embedding. `embeddings`: the value of `--lora.embeddings`.
    A base model often has rows for the special tokens of its template, but has never seen them. With these rows frozen,
    it could not learn to end an answer.
    """
    listed = {token.content: token.id for token in tokenizer.added}
    added = tokenizer.added_ids if isinstance(tokenizer, CustomTokenizer) else listed
    stated = read_json(folder / "tokenizer_config.json", dict[str, Any]) or {}
    image = added.get(str(stated.get("image_token")))  # the text models of Gemma 3 have no row for it
    tokens = {token for token in range(rows, tokenizer.size) if token != image}
    if embeddings == "template" and (template := read_template(folder)):
        by_variable = {text for variable, text in template.tokens if variable in template.source}
        # some tokenisers also add runs of white space, which every template has
        written = {text for text in added if text.strip() and text in template.source}
        tokens.update(added[text] for text in added.keys() & (written | by_variable))
    return _within_limit(str(folder), tokens)


def with_untrained_tokens(
    model: Model,
    tokenizer: Tokenizer,
    training_data: Callable[[], Iterable[Batch]],
    template: ChatTemplate | None = None,
) -> Model:
    """Let new adapters also train the added tokens of the data whose rows in the base were never trained.

    Many embeddings have spare rows, which a token takes over when it is added. `training_data` is read only if there
    are such tokens. `template`: the one that has rendered it. Raises UsageError or SetupError.
    """
    shape = model.shape
    adapters = adapters_of(shape)
    stored = stored_base(shape)
    embeddings = shape.without_lora().spec().names("embedding", "head")
    added = {token for token in added_ids(tokenizer).values() if token < stored.rows(embeddings[0])}
    candidates = sorted(added - {*adapters.tokens})
    untrained = {token for name in embeddings for token in _untrained(stored.mapped(name), candidates)}
    if untrained and template:
        untrained -= _known_from_chat(template, tokenizer, untrained.union(adapters.tokens))
    if not untrained:
        return model
    used = {token for batch in training_data() for token in np.intersect1d(batch.tokens, [*untrained]).tolist()}
    adapters = structs.replace(adapters, tokens=_within_limit(model.init, used.union(adapters.tokens)))
    return replace(model, preset=preset_of(structs.replace(shape, lora=adapters)))


def _known_from_chat(template: ChatTemplate, tokenizer: Tokenizer, new: Collection[int]) -> set[int]:
    """Return the tokens of an ordinary exchange, unless the one that ends an answer is `new`.

    A chat model has seen them all, though it may hardly have moved the row of one that it only reads.
    """
    closing = added_ids(tokenizer).get(end_of_turn(template, added_ids(tokenizer)) or "")
    if closing is None or closing in new:
        return set()
    exchange = render(template, [Message("user", "Hello"), Message("assistant", "Hello")])
    return {token for text, token in added_ids(tokenizer).items() if text in exchange}


def _untrained(matrix: Tensor, tokens: list[int]) -> list[int]:
    """Return the `tokens` whose rows in `matrix`, [vocabulary, width], are nearly zero, the mean or another row."""
    last = torch.arange(len(matrix))[-_COMPARED:]
    mean = sum(part.float().sum(0, keepdim=True) for part in torch.split(matrix, _COMPARED)) / torch.tensor(len(matrix))
    references = torch.cat([matrix[last].float(), mean, torch.zeros_like(mean)])
    distances = torch.cdist(matrix[tokens].float(), references)
    distances[:, : len(last)][torch.tensor(tokens)[:, None] == last] = torch.inf  # to itself
    usual = torch.pdist(matrix[:: 1 + len(matrix) // 256].float()).median()
    return [token for token, nearest in zip(tokens, distances.amin(1), strict=True) if nearest < _UNTRAINED * usual]


def _within_limit(name: str, tokens: Collection[int]) -> tuple[int, ...]:
    if len(tokens) > MOST_NEW_TOKENS:
        raise UsageError(
            f"{name} has {len(tokens):,} new tokens, and adapters can train at most {MOST_NEW_TOKENS}: "
            "add fewer, or leave out --lora.rank"
        )
    return tuple(sorted(tokens))
