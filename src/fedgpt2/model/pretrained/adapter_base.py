"""Find the base of an adapter, and apply to it what the adapter holds beside the factors of the blocks. Blocking.

After new tokens, peft saves the whole embedding and output head, and trainers often let it train them too. Such an
adapter is plain LoRA on a changed base, and so is one with factors for layers outside the blocks. That base is written
once, into the cache of bases. Adapters of any other kind become part of it altogether.
"""

import os
import re
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import torch
from blake3 import blake3
from safetensors.torch import load_file, save_file
from torch import Tensor

from fedgpt2.errors import UsageError
from fedgpt2.model.pretrained.adapter_config import (
    ADAPTER_CONFIG,
    ADAPTER_WEIGHTS,
    MERGE,
    AdapterConfig,
    read_adapter_config,
)
from fedgpt2.model.pretrained.adapter_weights import (
    PEFT_PREFIX,
    block_layers,
    changes_base,
    is_plain,
    tensor_name,
    trained_on,
)
from fedgpt2.model.pretrained.bases.origin import find_nearby
from fedgpt2.model.pretrained.bases.safekeeping import link_file, new_folder
from fedgpt2.model.pretrained.config import read_config, stated_shape
from fedgpt2.model.pretrained.download import find_model
from fedgpt2.model.pretrained.json_files import read_json, to_json
from fedgpt2.model.pretrained.peft_merge import merge_by_peft
from fedgpt2.model.pretrained.weight_files import INDEX, weight_files
from fedgpt2.model.stored_tensors import HEAD, StoredTensors, open_tensors, published_name
from fedgpt2.system.storage.bases import base_folder, copies
from fedgpt2.system.storage.moved_paths import moved_to
from fedgpt2.types import ModelShape

# adapters name their base as it was typed, and the hub still knows these without an owner
_SHORT_NAMES = {f"gpt2{size}": f"openai-community/gpt2{size}" for size in ("", "-medium", "-large", "-xl")}
_SHORT_NAMES["distilgpt2"] = "distilbert/distilgpt2"
_WRAPPERS = re.compile(r"\.(base_layer|token_adapter|modules_to_save)(?=\.)")  # that peft puts around a layer
_FACTORS = {".lora_A.weight": ".lora_B.weight", ".lora_embedding_A": ".lora_embedding_B"}


def named_base(adapter: Path, *, with_weights: bool, progress: Callable[[float], None] | None = None) -> Path:
    """Return the folder of the model that an adapter names; arguments as for `find_model`. Raises UsageError."""
    config = read_adapter_config(adapter)
    name = _base_name(adapter, config)
    try:
        folder = find_model(name, with_weights=with_weights, progress=progress, revision=config.revision or None)
        read_config(folder)
    except UsageError as error:
        raise UsageError(f"{adapter / ADAPTER_CONFIG}: check base_model_name_or_path: {error}") from error
    return folder


def base_of(adapter: Path, *, with_weights: bool, progress: Callable[[float], None] | None = None) -> Path:
    """Return the folder of the model on which an adapter is plain LoRA; arguments as for `find_model`.

    Raises UsageError, and SetupError if the cache cannot be written.
    """
    config = read_adapter_config(adapter)
    base = named_base(adapter, with_weights=with_weights, progress=progress)
    shape = stated_shape(base, read_config(base))
    layers = block_layers(shape)
    with open_tensors(adapter / ADAPTER_WEIGHTS) as opened:
        keys = [key for key in opened.offset_keys() if changes_base(tensor_name(key), layers)]
    plain = is_plain(adapter, config, shape)
    if plain and not keys:
        return base

    if not with_weights:
        base = named_base(adapter, with_weights=True, progress=progress)
    files = [base / name for name in weight_files(base, read_config(base))]
    # Hashing a large base would take a minute each time, and whoever uses the result hashes that.
    sources = (*files, base / "config.json", adapter / ADAPTER_WEIGHTS, adapter / ADAPTER_CONFIG)
    versions = [(str(file.resolve()), file.stat().st_size, file.stat().st_mtime_ns) for file in sources]
    out = base_folder(blake3(ascii(versions).encode()).hexdigest()) / "changed"
    if out.exists():
        return out
    if plain:
        _write_changed(base, StoredTensors(files, shape), shape, adapter, keys, out)
    else:
        merge_by_peft(base, shape, adapter, out)
    return out


def _base_name(adapter: Path, config: AdapterConfig) -> str:
    """Return the base's folder, or its name on the hub. Our exports know it by its content."""
    name = str(config.base_model_name_or_path)
    digest = trained_on(adapter).digest
    if digest and name.startswith((os.sep, os.curdir + os.sep)):
        known = [Path(copy[0].path).parent for copy in copies(digest)]
        named = Path(os.path.abspath(name))
        return str(named if named in known else find_nearby(digest, name, adapter) or next(iter(known), name))
    if os.path.isdir(name):
        return name
    # peft reads a relative path from the working directory, which may have changed
    nearby = moved_to(name, adapter) if os.path.isabs(name) else [adapter / name, adapter.parent / name]
    return next((str(each) for each in nearby if os.path.isfile(each / "config.json")), _SHORT_NAMES.get(name, name))


def _write_changed(
    base: Path, stored: StoredTensors, shape: ModelShape, adapter: Path, keys: list[str], out: Path
) -> None:
    """Write `base`, which has the tensors `stored`, to the new folder `out`, changed by these `keys` of `adapter`."""
    spec = shape.spec()
    (embedding,) = spec.names("embedding")
    head = HEAD if spec.head == embedding else spec.head
    own = {published_name(name): name for name in spec.tensors}
    own |= {published_name(stored_name): name for name, stored_name in spec.published.items()}
    tensors = {embedding: stored.mapped(embedding), head: stored.mapped(spec.head)}
    replaced, products = _updates(adapter, keys)
    tensors |= {own.get(name, name): values for name, values in replaced.items()}
    for published_as, product in products.items():
        name = own.get(published_as, published_as)
        matrix = tensors[name] if name in tensors else stored.mapped(name)
        if matrix.shape != product.shape:
            raise UsageError(f"{adapter}: the factors of {name} do not fit its base; {MERGE}")
        tensors[name] = matrix.float() + product
    sizes = {**spec.schema, **dict.fromkeys((embedding, head), (len(tensors[embedding]), shape.n_embd))}
    for name, values in tensors.items():
        if sizes.get(name) != values.shape:
            raise UsageError(f"{adapter / ADAPTER_WEIGHTS}: {name[:100]} fits no tensor of its base; {MERGE}")
    is_tied = spec.head == embedding and torch.equal(tensors[head].float(), tensors[embedding].float())
    if is_tied:
        del tensors[head]
    published = {published_name(spec.published.get(name, name)): values for name, values in tensors.items()}
    with new_folder(out) as draft:
        _write(base, stored.files, published, published_name(spec.published.get(head, head)), draft)
        whole = read_json(base / "config.json", dict[str, Any]) or {}
        whole["tie_word_embeddings"] = is_tied
        whole.get("text_config", whole).update(vocab_size=len(tensors[embedding]), tie_word_embeddings=is_tied)
        (draft / "config.json").write_text(to_json(whole), encoding="utf-8")
        (draft / "run.json").write_text("{}")  # marks it as ours, so that a run keeps it


def _updates(adapter: Path, keys: list[str]) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
    """Return the whole tensors among an adapter's `keys`, and what their factors add to a matrix; both by name."""
    config = read_adapter_config(adapter)
    with open_tensors(adapter / ADAPTER_WEIGHTS) as opened:
        unread = {key: opened.get_tensor(key) for key in keys}
    products = {}
    for first in [key for key in keys if key.endswith(tuple(_FACTORS))]:
        layer, _, factor = first.rpartition(".lora_")
        second = layer + _FACTORS[f".lora_{factor}"]
        scale = config.scale_of(layer.removeprefix(PEFT_PREFIX))
        try:
            product = scale * unread.pop(second).float() @ unread.pop(first).float()
        except (KeyError, RuntimeError) as error:
            raise UsageError(f"{adapter}: the factors of {layer[:100]} do not fit each other; {MERGE}") from error
        products[f"{tensor_name(layer)}.weight"] = product.T if factor == "embedding_A" else product
    return {_WRAPPERS.sub("", tensor_name(key)): values for key, values in unread.items()}, products


def _write(base: Path, files: Sequence[Path], tensors: dict[str, Tensor], head: str, out: Path) -> None:
    """Copy a model to `out` with some other `tensors`; its `head` goes unless it is among them. Raises OSError."""
    for file in base.iterdir():
        if file.suffix in (".json", ".txt", ".jinja", ".model") and ".index." not in file.name:
            shutil.copyfile(file, out / file.name)
    places: dict[str, str] = {}
    for file in files:
        shard = load_file(file)
        written = {}
        for key, values in shard.items():
            name = published_name(key)
            if name != head:
                written[key] = tensors[name].clone() if name in tensors else values
        if file is files[-1] and head in tensors:
            written[head] = tensors[head].clone()
        if written.keys() == shard.keys() and all(written[key] is shard[key] for key in shard):
            link_file(file, out)
        elif written:
            save_file(written, out / file.name, {"format": "pt"})
        places |= dict.fromkeys(written, file.name)
    if len(files) > 1:
        (out / INDEX).write_text(to_json({"metadata": {}, "weight_map": places}), encoding="utf-8")
