"""List the tensors of a model of transformers that was built without weights, with their roles and published names."""

import re
from collections import defaultdict
from collections.abc import Collection
from copy import deepcopy

from msgspec import structs
from torch import Tensor, nn

from fedgpt2.errors import UsageError
from fedgpt2.model.families.building import LibraryModel, blocks_of, constants_of
from fedgpt2.model.families.description import BLOCK, TIED_HEAD, Entry
from fedgpt2.model.network import Network
from fedgpt2.model_spec import TensorRole
from fedgpt2.types import MOST_LAYERS, MOST_WIDTH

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
