"""How a validator tells a miner or a follower where the frozen base of a LoRA run is."""

from collections.abc import Iterable
from typing import Annotated, Literal

from blake3 import blake3
from msgspec import Meta

from fedgpt2.protocol.leadership import MOST_VALIDATORS
from fedgpt2.protocol.messages import Hex64, Line, Message, Natural, Word
from fedgpt2.types import Digest, ModelShape

PIECE_BYTES = 1 << 18  # of a shared base in one request; few, so that the rounds still get their turn on a home link

_NAME = "[A-Za-z0-9_][A-Za-z0-9_.-]{0,127}"


def base_digest(files: Iterable[str]) -> Digest:
    """Return the digest of a base: BLAKE3 of the concatenated hex digests of its files."""
    return Digest(blake3("".join(files).encode()).hexdigest())


class BaseFile(Message, frozen=True, kw_only=True):
    """A file with weights, by its name at the top of the repository."""

    name: Annotated[str, Meta(pattern=f"^{_NAME}\\.safetensors\\Z")]
    length: Annotated[int, Meta(ge=1, le=2**53 - 1)]
    digest: Hex64


class BaseRef(Message, frozen=True, kw_only=True):
    """The files of a base, and the commit on the Hugging Face hub that has them, if there is one."""

    files: Annotated[tuple[BaseFile, ...], Meta(min_length=1, max_length=256)]
    repository: Annotated[str, Meta(pattern=f"^({_NAME}/{_NAME})?\\Z")] = ""
    revision: Annotated[str, Meta(pattern="^([0-9a-f]{40})?\\Z")] = ""

    def __post_init__(self) -> None:
        if bool(self.repository) != bool(self.revision):
            raise ValueError("repository and revision belong together")

    @property
    def digest(self) -> Digest:
        """The name of the base in a model's shape."""
        return base_digest(file.digest for file in self.files)

    @property
    def length(self) -> int:
        """The bytes of all files."""
        return sum(file.length for file in self.files)


class BaseOffer(Message, frozen=True, kw_only=True):
    """A request to get ready for orders with this `model`."""

    model: ModelShape
    seq_len: Natural  # of the run's longest sequence, which decides on the memory
    base: BaseRef
    shared: bool = False  # whether the validator sends the files if the hub does not
    successors: Annotated[tuple[Word, ...], Meta(max_length=MOST_VALIDATORS)] = ()  # may use what it has sent, too

    def __post_init__(self) -> None:
        if not self.model.lora or self.model.lora.base != self.base.digest:
            raise ValueError("the files are not those of model.lora.base")


class BaseStatus(Message, frozen=True, kw_only=True):
    """Response to an offer or a piece. `have` counts the bytes of all files in their order; `detail`: why it failed."""

    state: Literal["pending", "downloading", "wanted", "ready", "failed"]
    have: Natural = 0
    detail: Line = ""
