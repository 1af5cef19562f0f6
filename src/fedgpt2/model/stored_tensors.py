"""Read a model's tensors from safetensors files, one at a time. The safetensors library checks the files."""

import logging
import re
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor

from fedgpt2.errors import UsageError
from fedgpt2.model_spec import ModelSpec
from fedgpt2.types import ModelShape

_LOGGER = logging.getLogger(__name__)

HEAD = "lm_head.weight"  # the other name of a tied embedding
TEXT_MODEL = re.compile(r"(language|text)_model\.")  # its module in a model that also reads images
_BLOCKS = ("h.", "model.layers.")  # how the names of their tensors begin
_WRAPPERS = ("module.", "_orig_mod.", "transformer.")  # of DistributedDataParallel, torch.compile and GPT2LMHeadModel


class StoredTensors:
    """The tensors in a model's files, under the names of `ModelShape.spec()`."""

    def __init__(self, files: Sequence[Path], shape: ModelShape, *, any_vocabulary: bool = False) -> None:
        """Raises UsageError if a file is missing or damaged, or if the tensors are not those of `shape`.

        `any_vocabulary`: whether the embedding may have other rows than `shape` says. Attention masks and the heads
        of other tasks may be in the files, too.
        """
        if not files:
            raise UsageError("the model's index names no file with weights; copy or download the model again")
        self.files = files
        self._folder = files[0].parent
        self._places: dict[str, tuple[Path, str]] = {}  # the file of each tensor, and its name there
        for file in files:
            with open_tensors(file) as opened:
                self._places |= {published_name(name): (file, name) for name in opened.offset_keys()}
        spec = shape.spec()
        self._rename(spec)
        if not spec.names("head"):
            self._tie(shape)
        tables = [name for name in spec.names("table") if spec.schema[name][0] == shape.vocab_size]
        self._check(shape, (*spec.names("embedding", "head"), *tables, spec.head_bias) if any_vocabulary else ())

    @property
    def weight_map(self) -> dict[str, str]:
        """The file of each tensor, both by their stored names, as transformers' index lists them."""
        return {stored_name: file.name for file, stored_name in self._places.values()}

    def stored_name(self, name: str) -> str:
        """Return the name that a tensor has in its file."""
        return self._places[name][1]

    def rows(self, name: str) -> int:
        """Return the rows that are stored of an embedding."""
        return len(self.mapped(name))

    def read_into(self, name: str, out: Tensor) -> Tensor:
        """Fill and return `out`, a CPU tensor of any floating type. Raises UsageError unless all values are finite.

        Rows of an embedding beyond `out` are left out. Missing rows are the mean of the others, so that their tokens
        start as unlikely ones.
        """
        if not out.ndim:
            return self.read_into(name, out[None])[0]
        stored = self.mapped(name).reshape(-1, *out.shape[1:])[: len(out)]
        out[: len(stored)] = stored
        if len(stored) < len(out):
            out[len(stored) :] = stored.float().mean(0)
        # The extremes show NaN too, and need no temporary of the tensor's size.
        if not torch.stack(out.aminmax()).isfinite().all():
            raise UsageError(f"{self._folder}: {name} holds NaN or Inf")
        return out

    def mapped(self, name: str) -> Tensor:
        """Return a tensor as it is stored. The file is mapped anew, so that the pages read leave memory with it."""
        file, stored_name = self._places[name]
        with open_tensors(file) as opened:
            tensor: Tensor = opened.get_tensor(stored_name)
        return tensor

    def _rename(self, spec: ModelSpec) -> None:
        """Give the tensors the names of their modules. A model that was saved without its head lacks a prefix."""
        for name in (*spec.tensors, HEAD):
            published = spec.published.get(name, name)
            known = (published_name(published), published_name(name), published.partition(".")[2])
            if found := next((each for each in known if each in self._places), None):
                self._places[name] = self._places.pop(found)

    def _tie(self, shape: ModelShape) -> None:
        """Give the tied matrix the embedding's name. Raises UsageError if the output head is another matrix."""
        if HEAD not in self._places:
            return
        name = shape.spec().head
        if name not in self._places:
            self._places[name] = self._places[HEAD]
        elif not torch.equal(self.mapped(name).float(), self.mapped(HEAD).float()):
            untied = f"{HEAD} is not tied to {name}"
            raise UsageError(f"{self._folder}: {untied}; set tie_word_embeddings to false in config.json")

    def _check(self, shape: ModelShape, any_rows: Sequence[str | None]) -> None:
        schema = shape.schema()
        for name, size in schema.items():
            if name not in self._places:
                raise UsageError(f"{self._folder}: tensor {name} is missing")
            value = self.mapped(name)
            first = 1 if name in any_rows else 0
            if value.shape[first:] != size[first:] or not value.is_floating_point():
                found = f"{value.dtype} {tuple(value.shape)}"
                raise UsageError(f"{self._folder}: {name} is {found}, not {size} as config.json says")
        if shape.architecture == "transformers":
            self._warn_of_spare(schema)
            return
        for name in self._places:
            if name.startswith(_BLOCKS) and name.endswith("weight") and name not in schema:
                raise UsageError(f"{self._folder}: has the tensor {name}, which the model of its config.json lacks")

    def _warn_of_spare(self, used: Collection[str]) -> None:
        """Name a stored tensor of a block that the model lacks. It may be of a draft layer, so it is no error."""
        blocks = tuple({found[0] for name in used if (found := re.match(r".*?\.(?=\d+\.)", published_name(name)))})
        spare = [name for name in self._places if name.startswith(blocks) and name not in used]
        if learnt := [name for name in spare if name.endswith((".weight", ".bias"))]:
            _LOGGER.warning(
                "%s: %d stored tensors are not used, such as %s; unless that is intended, correct config.json",
                self._folder,
                len(learnt),
                min(learnt),
            )


@contextmanager
def open_tensors(file: Path) -> Iterator[Any]:
    """Open a safetensors file. Raises UsageError if it is missing or damaged."""
    if not file.is_file():
        raise UsageError(f"{file} is missing; copy or download the model again")
    try:
        with safe_open(file, "pt") as opened:
            yield opened
    except (SafetensorError, OSError) as error:
        raise UsageError(f"{file}: {_damage(file, error)}") from error


def published_name(name: str) -> str:
    """Return the name of a tensor without the prefixes of modules that have wrapped its model."""
    while name.startswith(_WRAPPERS):
        name = name.partition(".")[2]
    return TEXT_MODEL.sub("", name, count=1)


def _damage(file: Path, error: Exception) -> str:
    with file.open("rb") as opened:
        pointer = opened.read(64).startswith(b"version https://git-lfs")
    if pointer:
        return "is a pointer of Git LFS; fetch the file with git lfs pull"
    return f"damaged or incomplete ({error}); copy or download it again"
