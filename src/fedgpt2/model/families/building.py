"""Build a model of transformers without weights, and run it as far as its output head.

Letters in shapes: b windows of t tokens, c width.
"""

import json
import re
from collections import defaultdict
from collections.abc import Collection, Mapping
from contextvars import ContextVar
from copy import deepcopy
from functools import cache
from types import SimpleNamespace
from typing import Any, TypeAlias

import torch
from jaxtyping import Float, Int
from msgspec import structs
from torch import Tensor, nn
from transformers import MODEL_MAPPING, AutoModelForCausalLM, GenerationMixin, PreTrainedConfig
from transformers.modeling_outputs import CausalLMOutput
from transformers.models.auto.modeling_auto import (
    MODEL_FOR_CAUSAL_LM_MAPPING_NAMES,
    MODEL_FOR_MULTIMODAL_LM_MAPPING_NAMES,
    MODEL_MAPPING_NAMES,
)

from fedgpt2.errors import UsageError
from fedgpt2.model.attention import attend, has_fast_kernel
from fedgpt2.model.families.description import BLOCK, TIED_HEAD, Entry
from fedgpt2.model.families.documents import stating
from fedgpt2.model.network import BatchReader, Network, RunBlock, Visible, without_padding
from fedgpt2.model.offsets import Offsets, attend_by_offsets
from fedgpt2.model_spec import TensorRole
from fedgpt2.types import MOST_LAYERS, MOST_WIDTH

LibraryModel: TypeAlias = Any  # a class of transformers
FUSED = "fedgpt2_sdpa"  # the attention of `_register_attention`

_UNUSUAL = ("position_bias", "softcap", "s_aux")  # options of an attention that `attend` lacks
_RUN: ContextVar[RunBlock | None] = ContextVar("run", default=None)  # applies the blocks of the present pass


def config_of(stated: Mapping[str, Any]) -> Any:  # noqa: ANN401  (a class of transformers)
    """Return the library's object for the content of a config.json, where infinity is {"__float__": "Infinity"}."""
    from transformers import AutoConfig

    def decoded(entry: dict[str, Any]) -> object:
        return float(entry["__float__"]) if entry.keys() == {"__float__"} else entry

    # Of two names for one setting the later counts, so all processes must read them in the same order.
    return AutoConfig.for_model(**json.loads(json.dumps(stated, sort_keys=True), object_hook=decoded))


def without_weights(stated: Mapping[str, Any], attention: str) -> LibraryModel:
    """Build the model of a config.json on the meta device, without dropout. `attention`: the name of its kernel."""

    _register_attention()
    with torch.device("meta"):
        model = language_model(config_of(stated), attn_implementation=attention)
    return model.eval()


def constants_of(model: LibraryModel) -> dict[str, Tensor]:
    """Return the buffers that follow from the configuration, such as rotary frequencies; no checkpoint has them."""
    stored = model.state_dict().keys()
    return {name: each for name, each in model.named_buffers(remove_duplicate=False) if name not in stored}


def fill_constants(model: LibraryModel) -> None:
    """Compute the `constants_of` a model on the CPU, as `from_pretrained` does. One that it forgets is not finite."""
    for name, constant in constants_of(model).items():
        owner, _, leaf = name.rpartition(".")
        unset = torch.full_like(constant, torch.nan if constant.is_floating_point() else 0, device="cpu")
        setattr(model.get_submodule(owner), leaf, unset)
    model.initialize_weights()  # the parameters have no values


def blocks_of(model: LibraryModel) -> tuple[str, nn.ModuleList]:
    """Return the path and the content of the list of modules that has the most parameters. Raises ValueError."""
    lists = [(name, each) for name, each in model.named_modules() if isinstance(each, nn.ModuleList)]
    return max(lists, key=lambda pair: sum(each.numel() for each in pair[1].parameters()))


def route(model: LibraryModel) -> None:
    """Prepare a model for `states_before_head`. It then gives no logits."""
    for block in blocks_of(model)[1]:
        kind: type = block.__class__
        block.__class__ = _routed(kind)
    model.get_output_embeddings().register_forward_pre_hook(_stop)


def states_before_head(
    model: LibraryModel, tokens: Int[Tensor, "b t"], run: RunBlock | None = None, **inputs: object
) -> Float[Tensor, "b t c"]:
    """Return what the head of a routed model reads. `run` applies each block; `inputs` go to the model's `forward`."""
    before = _RUN.set(run)
    try:
        with stating(is_packed="position_ids" in inputs):
            model(tokens, **{"use_cache": False, **inputs})
    except _AtHead as reached:
        return reached.states
    finally:
        _RUN.reset(before)
    raise ValueError("the model does not call its output head")


def tree_before_head(
    model: LibraryModel,
    tokens: Int[Tensor, "b t"],
    positions: Int[Tensor, "b t"],
    visible: Visible | Offsets,
    run: RunBlock | None = None,
) -> Float[Tensor, "b t c"]:
    """Return `Network.tree_states` of a routed model. The library uses such a mask in place of all its own."""
    if isinstance(visible, Offsets):
        unused = tokens.new_empty(1, 1, 1, 1, dtype=torch.bool)
        return states_before_head(model, tokens, run, position_ids=positions, attention_mask=unused, offsets=visible)
    mask = visible if model.config._attn_implementation == FUSED else torch.where(visible, 0.0, -torch.inf)
    return states_before_head(model, tokens, run, position_ids=positions, attention_mask=mask)


def narrowest_window(config: PreTrainedConfig, context: int) -> int:
    """Return the length up to which no sliding window and no chunk of attention hides a token."""
    stated = config.get_text_config().to_dict()
    windows = [size for name, size in stated.items() if name.endswith(("window", "window_size", "chunk_size"))]
    return min([context, *(size for size in windows if type(size) is int and size > 0)])


def caching_reader(model: LibraryModel, padding: Int[Tensor, " b"] | None = None) -> BatchReader:
    """Return a reader for a routed model that keeps keys and values, as long as the library's `generate` would.

    `padding`: the number of tokens to ignore at the start of each text.
    """
    return _CachingReader(model, padding)


class _CachingReader(BatchReader):
    def __init__(self, model: LibraryModel, padding: Int[Tensor, " b"] | None) -> None:
        self._model = model
        self._padding = padding
        self._shared = 0  # tokens before the padding
        self._past = self._new_cache()
        self._parts: list[Tensor] = []

    def read(self, tokens: Int[Tensor, "b t"]) -> Float[Tensor, "b c"]:
        self._parts.append(tokens)
        texts = torch.cat(self._parts, 1)
        masks = {}
        if self._padding is not None:
            positions, is_real = without_padding(texts.shape[1], self._padding, self._shared)
            masks = {"attention_mask": is_real.long(), "position_ids": positions}
        inputs = self._model.prepare_inputs_for_generation(
            texts,
            next_sequence_length=tokens.shape[1],
            cache=self._past,
            use_cache=True,
            is_first_iteration=len(self._parts) == 1,
            **masks,
        )
        if inputs.get("cache") is None:  # it is out of date, as where LongRoPE changes its frequencies
            self._past = self._new_cache()
            tokens = texts
        else:
            masks = {name: inputs[name] for name in masks.keys() & inputs.keys()}
        return states_before_head(self._model, tokens, None, cache=self._past, use_cache=True, **masks)[:, -1]

    def keep(self, rows: Int[Tensor, " n"]) -> None:
        self._past.reorder_cache(rows)  # unlike `batch_select_indices`, it knows recurrent states too
        self._parts = [part[rows] for part in self._parts]
        if self._padding is not None:
            self._padding = self._padding[rows]

    def fork(self, padding: Int[Tensor, " b"]) -> None:
        self.keep(torch.zeros_like(padding))
        self._padding = padding
        self._shared = sum(part.shape[1] for part in self._parts)

    def _new_cache(self) -> Any:  # noqa: ANN401  (a class of transformers)
        from transformers import DynamicCache

        return DynamicCache(config=self._model.config)


class _AtHead(BaseException):  # so that no handler of the library takes it for an error
    """Ends a pass before the logits, which `head_loss` computes in far less memory."""

    def __init__(self, states: Tensor) -> None:
        self.states = states


def _stop(_head: nn.Module, inputs: tuple[Tensor]) -> None:
    raise _AtHead(inputs[0])


@cache
def _routed(block: type[nn.Module]) -> type[nn.Module]:
    """Derive a block that is applied by the `run` of the present pass, which calls it again with `others`."""

    class Routed(block):  # type: ignore[valid-type,misc]
        def forward(self, *args: Any, others: tuple[object, ...] | None = None, **context: Any) -> Any:  # noqa: ANN401
            if others is not None:
                return super().forward(*args, *others, **context)
            if (run := _RUN.get()) is None:
                return super().forward(*args, **context)
            x = args[0] if args else context.pop("hidden_states")
            return run(self, x, others=args[1:], **context)

    return Routed


def _has_flash_attention(query: Tensor) -> bool:
    """Whether FlashAttention can take a query on CUDA: it needs 16 bits, and a GPU since Ampere."""
    has_16_bits = query.dtype != torch.float32 or torch.is_autocast_enabled("cuda")
    return has_16_bits and torch.cuda.get_device_capability(query.device)[0] >= 8


@cache
def _register_attention() -> None:
    """Register transformers' `sdpa` as `FUSED`, with `attend` for whole texts on a CPU.

    On CUDA, only FlashAttention and the plain kernel take grouped heads, and the plain one keeps whole attention
    matrices. With keys and values for each head, the memory-efficient kernel can stand in for FlashAttention.
    """
    from transformers import AttentionInterface, AttentionMaskInterface
    from transformers.integrations.sdpa_attention import repeat_kv, sdpa_attention_forward
    from transformers.masking_utils import sdpa_mask

    ungrouped = SimpleNamespace(is_causal=True, num_key_value_groups=1)

    def fused(module: Any, query: Tensor, key: Tensor, value: Tensor, *more: Any, **options: Any) -> Any:  # noqa: ANN401
        scale = options.get("scaling") or query.shape[-1] ** -0.5
        if (offsets := options.get("offsets")) is not None:
            return attend_by_offsets(query, key, value, offsets, scale, options.get("sliding_window")), None
        mask = more[0] if more else options.get("attention_mask")
        is_plain = len(more) < 2 and all(options.get(name) is None for name in _UNUSUAL)
        is_whole = query.shape[2] == key.shape[2] and (mask is None or (mask.dtype, mask.shape[1]) == (torch.bool, 1))
        if is_plain and is_whole and not has_fast_kernel(query.device):
            return attend(query, key, value, mask, scale), None
        if query.device.type == "cuda" and not _has_flash_attention(query):
            groups = getattr(module, "num_key_value_groups", 1)
            key = repeat_kv(key, groups)
            value = repeat_kv(value, groups)
            module = ungrouped
        return sdpa_attention_forward(module, query, key, value, *more, **options)

    AttentionInterface.register(FUSED, fused)
    AttentionMaskInterface.register(FUSED, sdpa_mask)


# --- Build the language model of a configuration, also where transformers has it only within a model for images.


def causal_class(model_type: str) -> str | None:
    """Return the name of the class that `AutoModelForCausalLM` builds for a type; None if it refuses the type."""
    return dict(MODEL_FOR_CAUSAL_LM_MAPPING_NAMES).get(model_type)


def is_text_model(model_type: str) -> bool:
    """Whether `language_model` can build a type."""
    whole = model_type.removesuffix("_text")
    is_part = whole != model_type and whole in MODEL_FOR_MULTIMODAL_LM_MAPPING_NAMES
    return bool(causal_class(model_type)) or (is_part and model_type in MODEL_MAPPING_NAMES)


def language_model(config: PreTrainedConfig, **options: object) -> Any:  # noqa: ANN401  (a class of transformers)
    """Build a model with an output head, in fp32. `options`: those of `AutoModelForCausalLM.from_config`."""
    if causal_class(config.model_type):
        return AutoModelForCausalLM.from_config(config, dtype=torch.float32, **options)
    return _with_head(MODEL_MAPPING[type(config)])._from_config(config, dtype=torch.float32, **options)


@cache
def _with_head(decoder: Any) -> Any:  # noqa: ANN401
    """Derive a class that adds to a `decoder` the linear head which the whole model has."""

    class WithHead(decoder.__base__, GenerationMixin):  # type: ignore[misc]
        __module__ = decoder.__module__  # transformers reads that file to see which kernels the model takes
        _tied_weights_keys = {"lm_head.weight": "model.embed_tokens.weight"}  # noqa: RUF012

        def __init__(self, config: PreTrainedConfig) -> None:
            super().__init__(config)
            self.model = decoder(config)
            self.lm_head = nn.Linear(config.hidden_size, config.vocab_size, bias=False)
            self.post_init()

        def forward(self, input_ids: Tensor, **inputs: object) -> CausalLMOutput:
            return CausalLMOutput(logits=self.lm_head(self.model(input_ids, **inputs).last_hidden_state))

    WithHead.__name__ = decoder.__name__
    return WithHead


# --- List the tensors of a model of transformers that was built without weights, with their roles and published names.

_MAX_CONSTANTS = 1 << 28  # values; every machine of a run computes and keeps them


def stored_tensors(model: LibraryModel) -> dict[str, Tensor]:
    """Return what a checkpoint has: parameters and lasting buffers. A tied one has only the first of its names."""
    embedding = model.get_input_embeddings()
    path = _path_of(model, embedding)
    names = {id(embedding.weight): f"{path}.weight"}
    bias = getattr(model.get_output_embeddings(), "bias", None)
    if bias is not None:
        names[id(bias)] = head_bias_of(model)
    tensors = model.state_dict(keep_vars=True)
    return {name: each for name, each in tensors.items() if names.setdefault(id(each), name) == name}


def head_bias_of(model: LibraryModel) -> str:
    """Return the name of the output head's bias; empty if it has none."""
    head = model.get_output_embeddings()
    return "" if head.bias is None else f"{_path_of(model, head)}.bias"


def check_structure(model: LibraryModel) -> None:
    """Raise UsageError unless the model is dense, and consists of an embedding, a list of blocks and a linear head."""
    for path, module in model.named_modules():
        if "expert" in f"{path} {type(module).__name__}".lower() and any(map(Tensor.numel, module.parameters())):
            raise UsageError("it is a mixture of experts, and only dense models can be trained")
    embedding = model.get_input_embeddings()
    head = model.get_output_embeddings()
    is_usual = isinstance(embedding, nn.Embedding) and type(head) is nn.Linear
    if not is_usual or embedding.weight.shape != head.weight.shape:
        raise UsageError("it does not have one embedding and one linear head of the same size")
    if taken := [name for name, _ in model.named_children() if hasattr(Network, name)]:
        raise UsageError(f"its module {taken[0]} has a name that fedgpt2 uses itself")
    _check_sizes(model)
    stored = stored_tensors(model)
    for name, tensor in model.state_dict(keep_vars=True).items():
        if not tensor.is_floating_point():
            raise UsageError(f"its checkpoints have whole numbers, in {name}")
        if name not in stored and tensor is not head.weight and tensor is not head.bias:
            raise UsageError(f"several of its layers share the tensor {name}")


def _check_sizes(model: LibraryModel) -> None:
    if not 0 < len(blocks_of(model)[1]) <= MOST_LAYERS:
        raise UsageError(f"it must have 1 to {MOST_LAYERS:,} layers")
    if max(model.get_input_embeddings().weight.shape) > MOST_WIDTH:
        raise UsageError(f"its vocabulary or its width is larger than {MOST_WIDTH:,}")
    if sum(map(Tensor.numel, constants_of(model).values())) > _MAX_CONSTANTS:
        raise UsageError("its tables of positions or masks would take over a gigabyte")


def entries_of(model: LibraryModel, matrices: Collection[str]) -> tuple[Entry, ...]:
    """Return the `stored_tensors`; those that several blocks have alike share an entry. Raises UsageError.

    `matrices`: the paths of the linear layers that adapters can wrap, and that audits can watch.
    """
    path, blocks = blocks_of(model)
    in_block = re.compile(rf"{re.escape(path)}\.(\d+)\.")
    width = model.get_input_embeddings().weight.shape[1]
    layers: dict[Entry, list[int]] = defaultdict(list)
    for name, tensor in stored_tensors(model).items():
        owner = name.rpartition(".")[0]
        entry = Entry(in_block.sub(f"{path}.{BLOCK}.", name), tuple(tensor.shape), _role(model, name, matrices))
        if owner in matrices:
            module = model.get_submodule(owner)
            axis = 0 if isinstance(module, nn.Linear) else 1
            siblings = [each for each in matrices if each.rpartition(".")[0] == owner.rpartition(".")[0]]
            is_residual = owner == siblings[-1] and module.weight.shape[axis] == width
            entry = structs.replace(entry, output_axis=axis, residual=is_residual)
        layers[entry] += [int(found[1])] if (found := in_block.match(name)) else []
    with_matrix = {layer for entry, numbers in layers.items() if entry.role == "matrix" for layer in numbers}
    if len(with_matrix) < len(blocks):
        raise UsageError("some of its blocks have no linear layer that is applied once to each token")
    return tuple(structs.replace(entry, layers=tuple(numbers)) for entry, numbers in layers.items())


def growing_with_vocabulary(model: LibraryModel) -> tuple[str, ...]:
    """Return `Description.growing`. To find it, the library adds a token to a copy of the model."""
    tokens = len(model.get_input_embeddings().weight)
    tables = [name for name in stored_tensors(model) if _role(model, name, ()) == "table"]
    candidates = [name for name in tables if len(model.get_parameter(name)) == tokens]
    if not candidates:
        return ()
    entries = [name for name, value in model.config.to_dict().items() if value == tokens]
    grown = deepcopy(model)
    grown.resize_token_embeddings(tokens + 1, mean_resizing=False)
    sizes = {name: len(grown.get_parameter(name)) for name in candidates}
    sizes |= {name: getattr(grown.config, name) for name in entries}
    return tuple(name for name, size in sizes.items() if size > tokens)


def published_names(model: LibraryModel) -> dict[str, str]:
    """Return `Description.published`. Raises UsageError if the library does more than rename tensors to save them."""
    from transformers.core_model_loading import revert_weight_conversion

    path = blocks_of(model)[0]
    tensors = {name: each.detach() for name, each in model.state_dict().items()}
    saved = {id(tensor): name for name, tensor in revert_weight_conversion(model, dict(tensors)).items()}
    if changed := [name for name, tensor in tensors.items() if id(tensor) not in saved]:
        raise UsageError(f"its checkpoints store {changed[0]} in another layout than that of its modules")

    stored = stored_tensors(model)
    head = f"{_path_of(model, model.get_output_embeddings())}.weight"
    names = {} if head in stored else {TIED_HEAD: saved[id(tensors[head])]}
    for name in stored:
        pair = name, saved[id(tensors[name])]
        if name.startswith(f"{path}."):
            number = name.removeprefix(f"{path}.").partition(".")[0]
            pair = name.replace(f".{number}.", f".{BLOCK}.", 1), pair[1].replace(f".{number}.", f".{BLOCK}.", 1)
        if names.setdefault(*pair) != pair[1]:
            raise UsageError(f"its checkpoints name {name} differently from block to block")
    return {name: published for name, published in names.items() if name != published}


def _role(model: LibraryModel, name: str, matrices: Collection[str]) -> TensorRole:
    path, _, leaf = name.rpartition(".")
    module = model.get_submodule(path)
    if leaf != "weight":
        return "vector"
    if module is model.get_input_embeddings():
        return "embedding"
    if module is model.get_output_embeddings():
        return "head"
    if isinstance(module, nn.Embedding):
        return "table"
    return "matrix" if path in matrices else "vector"


def _path_of(model: LibraryModel, module: nn.Module) -> str:
    return next(str(path) for path, each in model.named_modules() if each is module)
