"""Find out how a model of transformers computes, by running it on a few tokens.

The model has its real sizes, but no real weights: all its tensors overlap in one short row of random numbers, and
each output of a linear layer copies one of its inputs. So a model of billions of parameters takes seconds and little
memory.
"""

import math
from collections import Counter
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.multiprocessing.reductions import StorageWeakRef
from transformers import PreTrainedConfig
from transformers.pytorch_utils import Conv1D

from fedgpt2.errors import UsageError
from fedgpt2.model.families.building import (
    LibraryModel,
    blocks_of,
    config_of,
    fill_constants,
    without_weights,
)
from fedgpt2.model.families.examination import Traits
from fedgpt2.model.families.forward_pass import caching_reader, route, states_before_head, tree_before_head
from fedgpt2.model.families.fused_attention import FUSED

_LENGTH = 16  # tokens of a test
_MEASURED = 256  # tokens whose activations are counted; recurrent layers pad fewer to their chunks
_CHUNKS = ("chunk_size", "mamba_chunk_size")
_LARGE = 32 * 2048  # layers times width, beyond which a quarter of those tokens must do
_USUAL_LENGTH = 1024  # for which the matrices of a plain attention are estimated
_ROUNDING = 1e-4  # between two ways to compute the same, relative to the largest value
_FAILURES = (ArithmeticError, AssertionError, AttributeError, LookupError, RuntimeError, TypeError, ValueError)


@dataclass(frozen=True)
class Use:
    """What a forward pass does with the modules."""

    matrices: list[str]  # the paths of the blocks' plain linear layers that are applied once to each token
    activation_bytes: int  # see `ModelSpec`


def probe(config: Mapping[str, Any], context: int) -> tuple[Traits, Use]:
    """Probe the model with this config.json and context length. Raises UsageError if it would be computed wrongly."""
    brief = _with_short_chunks(config)
    reference = _stand_in(brief, "eager")
    tokens = _tokens(reference, 2, min(_LENGTH, context))
    with torch.no_grad():
        scale, cap = _logit_function(reference, tokens)
        _check_embedding(reference, tokens)
        logits = reference(tokens, use_cache=False).logits
        if not logits.isfinite().all():
            raise UsageError("its logits are not finite")

        attention, model = _fastest(brief, reference, tokens, logits, scale, cap)
        _check_causal(model, tokens)
        packs = not _depends_on_length(model.config) and _packs(model, tokens)
        caches = _caches(model, tokens, padding=0)
        pads = caches and not _depends_on_length(model.config) and _caches(model, tokens, tokens.shape[1] // 3)
        shares = packs and pads and _shares(model, tokens)
        traits = Traits(attention, scale, cap, packs=packs, caches=caches, pads=pads, shares=shares)
    if brief != config or attention == FUSED:  # the memory depends on the real chunks, and on the kernel of a GPU
        model = _stand_in(config, "sdpa" if attention == FUSED else attention)
        route(model)
    is_large = len(blocks_of(model)[1]) * model.get_input_embeddings().weight.shape[1] > _LARGE
    return traits, _use(model, min(_MEASURED // 4 if is_large else _MEASURED, context))


def _with_short_chunks(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return a configuration that computes the same, but whose recurrent layers do not pad a test to a long chunk."""
    stated = config_of(config).to_dict()
    return {**config, **{name: _LENGTH for name in _CHUNKS if (stated.get(name) or 0) > _LENGTH}}


def _stand_in(config: Mapping[str, Any], attention: str) -> LibraryModel:
    """Build the model with weights that take no memory, and that are the same in each call."""
    model = without_weights(config, attention)
    fill_constants(model)
    tensors = model.state_dict(keep_vars=True)
    generator = torch.Generator().manual_seed(0)
    noise = torch.randn(max(sum(each.shape) for each in tensors.values()) + len(tensors), generator=generator)
    for offset, (name, tensor) in enumerate(tensors.items()):
        path, _, leaf = name.rpartition(".")
        module = model.get_submodule(path)
        values = noise.as_strided(tensor.shape, [1] * tensor.ndim, offset)
        if tensor.ndim < 2:
            values = (leaf != "bias") + 0.1 * values
        setattr(module, leaf, nn.Parameter(values) if isinstance(tensor, nn.Parameter) else values)
    for module in model.modules():
        if type(module) is nn.Linear:
            inputs = torch.randint(module.in_features, (module.out_features,), generator=generator)
            module.forward = partial(_sparse_product, inputs)  # type: ignore[method-assign]
    return model


def _sparse_product(inputs: Tensor, x: Tensor) -> Tensor:
    return x.gather(-1, inputs.expand(*x.shape[:-1], -1))


def _tokens(model: LibraryModel, rows: int, length: int) -> Tensor:
    """Draw tokens from the upper half of the vocabulary, where padding is rare; the last one is among them."""
    size = len(model.get_input_embeddings().weight)
    tokens = torch.randint(size // 2, size, (rows, length), generator=torch.Generator().manual_seed(0))
    tokens[0, -1] = size - 1
    return tokens


def _is_close(found: Tensor, wanted: Tensor, tolerance: float = _ROUNDING) -> bool:
    return found.shape == wanted.shape and bool((found - wanted).abs().max() <= tolerance * wanted.abs().max())


def _logit_function(model: LibraryModel, tokens: Tensor) -> tuple[float, float | None]:
    """Return the scale and the cap that a model applies after its head. Raises UsageError if it does anything else."""
    head = model.get_output_embeddings()
    small = 2.0**-20
    large = 2.0**40
    results = torch.linspace(-100, 100, head.out_features).repeat(1, 3, 1)
    results[0, 0] = small
    results[0, 1] = large
    with head.register_forward_hook(lambda *_: results.clone()):
        logits = model(tokens[:1, :3], use_cache=False).logits
    scale = float(logits[0, 0, 0]) / small
    limit = float(logits[0, 1, 0])
    cap = None if math.isclose(limit, scale * large, rel_tol=_ROUNDING) else limit
    if scale <= 0 or not _is_close(logits[0, 2], _logits(results[0, 2], scale, cap)):
        raise UsageError("it changes its logits by more than a factor and a cap")
    return scale, cap


def _logits(results: Tensor, scale: float, cap: float | None) -> Tensor:
    return scale * results if cap is None else cap * torch.tanh(scale * results / cap)


def _check_embedding(model: LibraryModel, tokens: Tensor) -> None:
    """Raise UsageError unless `FrozenEmbedding` can stand in for the model's."""
    embedding = model.get_input_embeddings()
    if not _is_close(embedding(tokens), embedding.weight[tokens] * getattr(embedding, "embed_scale", 1.0)):
        raise UsageError("its embedding does more than look tokens up and scale them")


def _fastest(
    config: Mapping[str, Any], reference: LibraryModel, tokens: Tensor, logits: Tensor, scale: float, cap: float | None
) -> tuple[str, LibraryModel]:
    """Return the first kernel for attention with which we compute the library's `logits`, and the routed model."""
    # torch's fused attention cannot cap the scores, and transformers would leave the cap out in silence
    is_capped = getattr(reference.config, "attn_logit_softcapping", None)
    for attention in ("eager",) if is_capped else (FUSED, "sdpa", "eager"):
        try:
            model = _stand_in(config, attention)
            route(model)
            states = states_before_head(model, tokens, lambda block, x, **context: block(x, **context))
        except _FAILURES:  # the model lacks this kernel
            continue
        if _is_close(_logits(reference.get_output_embeddings()(states), scale, cap), logits):
            return attention, model
    raise UsageError("its logits cannot be computed block by block")


def _check_causal(model: LibraryModel, tokens: Tensor) -> None:
    """Raise UsageError if a token's state depends on later tokens, or on other sequences."""
    half = tokens.shape[1] // 2
    states = states_before_head(model, tokens)[:1, :half]
    changed = tokens.roll(1, 1)
    changed[0, :half] = tokens[0, :half]
    is_blind = _is_close(states_before_head(model, changed)[:1, :half], states, 1e-6)
    if not (is_blind and _is_close(states_before_head(model, tokens[:1, :half]), states)):
        raise UsageError("it is not causal: what it predicts depends on later tokens")


def _depends_on_length(config: PreTrainedConfig) -> bool:
    """Whether packing changes a document only in sequences that are longer than a test.

    LongRoPE chooses its frequencies by the longest document of a batch, and Llama 4 scales a query by its place in the
    whole sequence.
    """
    return "longrope" in str(config) or bool(getattr(config, "attn_temperature_tuning", False))


def _packs(model: LibraryModel, tokens: Tensor) -> bool:
    """Whether each of two documents in a sequence gives the states that it gives alone."""
    first = tokens.shape[1] // 3
    positions = torch.cat([torch.arange(first), torch.arange(tokens.shape[1] - first)]).repeat(2, 1)
    changed = torch.cat([tokens[:, :first].flip(0), tokens[:, first:]], 1)
    try:
        packed = states_before_head(model, tokens, position_ids=positions)
        after_another = states_before_head(model, changed, position_ids=positions)
    except _FAILURES:  # the model takes no positions
        return False
    alone = torch.cat([states_before_head(model, each) for each in tokens.tensor_split([first], 1)], 1)
    return _is_close(after_another[:, first:], packed[:, first:], 1e-6) and _is_close(packed, alone)


def _shares(model: LibraryModel, tokens: Tensor) -> bool:
    """Whether two texts with a common beginning give their own states in one tree, and in a reader that forks."""
    third = tokens.shape[1] // 3
    common, other, own = tokens[:1, : 3 * third].split(third, 1)  # type: ignore[no-untyped-call]
    tree = torch.cat([common, other, own], 1)
    positions = torch.cat([torch.arange(2 * third), torch.arange(third, 2 * third)])[None]
    visible = torch.ones(3 * third, 3 * third, dtype=torch.bool).tril()
    visible[2 * third :, third : 2 * third] = False
    try:
        in_tree = tree_before_head(model, tree, positions, visible[None, None])[:, 2 * third :]
        reader = caching_reader(model)
        reader.read(common)
        reader.fork(torch.tensor([0, third]))
        forked = reader.read(tree[:, third:].repeat(2, 1))[1]
    except _FAILURES:  # the model takes no such mask, or has a cache of its own kind
        return False
    alone = states_before_head(model, torch.cat([common, own], 1))[:, third:]
    return _is_close(in_tree, alone) and _is_close(forked, alone[0, -1])


def _caches(model: LibraryModel, tokens: Tensor, padding: int) -> bool:
    """Whether the second text gives the same states at once, and token by token with a cache that began with both.

    `padding`: the number of its first tokens that are to be ignored.
    """
    prompts, following, last = tokens.tensor_split([-2, -1], 1)
    try:
        reader = caching_reader(model, torch.tensor([0, padding]) if padding else None)
        states = [reader.read(prompts)[1:], reader.read(following)[1:]]
        reader.keep(torch.tensor([1]))
        states.append(reader.read(last[1:]))
    except _FAILURES:  # the model has a cache of its own kind, or takes no mask
        return False
    return _is_close(torch.cat(states), states_before_head(model, tokens[1:, padding:])[0, -3:])


def _use(model: LibraryModel, length: int) -> Use:
    """Watch a forward pass over `length` tokens."""
    path, blocks = blocks_of(model)
    layers = {name: each for name, each in blocks.named_modules(prefix=path) if isinstance(each, nn.Linear | Conv1D)}
    weights = {_memory_of(each) for each in model.parameters()}
    saved: dict[StorageWeakRef, int] = {}
    calls: Counter[str] = Counter()
    unusual: set[str] = set()

    def save(tensor: Tensor) -> None:  # and drop it, since no backward pass follows
        if tensor.is_floating_point() and _memory_of(tensor) not in weights:
            saved[_memory_of(tensor)] = tensor.untyped_storage().nbytes()

    def watch(name: str, module: nn.Module, inputs: tuple[Tensor, ...], output: Tensor) -> None:
        calls[name] += 1
        if len(inputs) != 1 or inputs[0].shape[:-1] not in ((1, length), (length,)):
            unusual.add(name)
        elif type(module) is nn.Linear:
            save(inputs[0])  # as the real product would
        elif isinstance(module, nn.Linear):
            plain = nn.functional.linear(inputs[0].detach(), module.weight.detach(), module.bias)
            unusual.update(() if _is_close(output, plain) else [name])

    with ExitStack() as hooks, torch.autograd.graph.saved_tensors_hooks(save, torch.as_tensor):
        for name, module in layers.items():
            hooks.enter_context(module.register_forward_hook(partial(watch, name)))
        states_before_head(model, _tokens(model, 1, length))

    matrices = [name for name in layers if calls[name] == 1 and name not in unusual and not _is_fused(model, name)]
    per_token = sum(saved.values()) // length
    if model.config._attn_implementation == "eager":
        per_token += 4 * len(blocks) * getattr(model.config, "num_attention_heads", 0) * (_USUAL_LENGTH - length)
    return Use(matrices, per_token)


def _memory_of(tensor: Tensor) -> StorageWeakRef:
    """Return a name of a tensor's memory that no later one gets, and that does not keep it."""
    return StorageWeakRef(tensor.untyped_storage())  # type: ignore[no-untyped-call]


def _is_fused(model: LibraryModel, path: str) -> bool:
    """Whether a layer ends a Mamba block, whose kernels for GPUs read its weight; peft puts no adapter there."""
    parent, _, leaf = path.rpartition(".")
    return leaf == "out_proj" and hasattr(model.get_submodule(parent), "D")
