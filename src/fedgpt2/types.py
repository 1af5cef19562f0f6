"""Types that all parts of the package use. No torch, no I/O."""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Annotated, Any, Literal, NewType, Protocol, get_args

from msgspec import UNSET, Meta, Struct, UnsetType, structs

from fedgpt2.model_spec import ModelSpec
from fedgpt2.registry import Registry

__all__ = [
    "ARCHITECTURES",
    "MOST_LAYERS",
    "MOST_NEW_TOKENS",
    "MOST_RANK",
    "MOST_WIDTH",
    "STAGES",
    "Adapters",
    "AddedToken",
    "Architecture",
    "Digest",
    "Hotkey",
    "ModelShape",
    "Schema",
    "Stage",
    "Trust",
    "WorkId",
    "architecture_of",
]

Hotkey = NewType("Hotkey", str)  # public key of a miner or validator, written as an ss58 address (Bittensor's format)
Digest = NewType("Digest", str)  # BLAKE3 hash of some bytes, 64 lower-case hex characters
WorkId = NewType("WorkId", str)  # names an order (a validator's request to a miner): SHA-256 of its JSON, in hex

Schema = Mapping[str, tuple[int, ...]]  # tensor name -> shape, in ASCII name order

Stage = Literal["eager", "packed", "compiled"]
"""How a gradient is computed: kernel by kernel; in the fast step's passes of fixed shapes; with compiled layers too."""
STAGES: tuple[Stage, ...] = get_args(Stage)

MOST_LAYERS = 1024  # of a model that another machine or a file describes
MOST_WIDTH = 1 << 20  # its largest width, context length and vocabulary size
MOST_RANK = 1024  # of its adapters
MOST_NEW_TOKENS = 512  # whose embeddings are trained beside adapters; every order lists them
_USUAL_WINDOW = 1024  # newer models read up to 131,072 tokens, whose activations fit into no machine


class Trust(Struct, frozen=True):
    """How far a round relies on a miner, by the audits of earlier rounds. The defaults are those of a newcomer."""

    share: float = 1.0  # of its assigned tokens that count for its weight in the aggregate
    proven: bool = False  # whether its probation is over
    history: float = 0.0  # 0 to 1: how far the planner's bound on its share of a round's tokens is lifted
    invited: bool = False  # whether it is a host's friend, which the aggregation treats as proven from the start
    is_host: bool = False  # whether its contribution is the one with which those of friends are compared
    required_agreement: float | None = None  # a friend's contribution has no weight below this cosine with the host's


@dataclass(frozen=True)
class AddedToken:
    """A string that is always one token, whatever GPT-2's merges make of it. The fields are those of tokenizer.json."""

    id: int
    content: str
    lstrip: bool = False  # whether the token includes the white space before it
    rstrip: bool = False  # and that after it
    single_word: bool = False  # whether it counts only with no letter or digit next to it
    normalized: bool = False  # whether it is looked for only in the text that the other added tokens leave
    special: bool = False  # whether transformers may leave it out of decoded text


class Adapters(Struct, frozen=True, forbid_unknown_fields=True):
    """The low-rank adapters on all linear layers of a model's blocks; see `model.lora`."""

    rank: Annotated[int, Meta(ge=1, le=MOST_RANK)]
    alpha: Annotated[float, Meta(gt=0, le=1e6)] = 32.0  # their output is multiplied by alpha / rank
    bits: Literal[4, 16] = 16  # 4: the base's matrices are quantised to NF4
    # ascending ids of the tokens whose embeddings are trained too
    tokens: Annotated[tuple[Annotated[int, Meta(ge=0)], ...], Meta(max_length=MOST_NEW_TOKENS)] = ()
    # the digest of the frozen weights; empty while only their sizes are known
    base: Annotated[str, Meta(pattern="^([0-9a-f]{64})?\\Z")] = ""

    @property
    def architecture(self) -> str:
        """Their name in `ARCHITECTURES`, which a miner must announce beside that of the base."""
        return "qlora" if self.bits == 4 else "lora"


class ModelShape(Struct, frozen=True, forbid_unknown_fields=True):
    """The architecture and the sizes of a model, as orders state them."""

    n_layer: int
    n_head: int
    n_embd: int
    block_size: int  # context length, in tokens
    vocab_size: int = 50257
    architecture: str | UnsetType = UNSET  # a name in `ARCHITECTURES`; absent for GPT-2
    options: str | UnsetType = UNSET  # a JSON object with what else the architecture must know
    lora: Adapters | UnsetType = UNSET  # if present, only these are trained; the other fields describe their base

    @property
    def window(self) -> int:
        """The tokens of a window unless the user says otherwise. Only a GPT-2 gets its whole context in any case."""
        return min(self.block_size, _USUAL_WINDOW) if self.architecture else self.block_size

    def without_lora(self) -> "ModelShape":
        """Return the shape of the base, which is also that of a merged export."""
        return structs.replace(self, lora=UNSET)

    @lru_cache(maxsize=16)  # noqa: B019  (cached, because every gradient received needs it; at most 16 entries)
    def spec(self) -> ModelSpec:
        """Return shapes and roles of the tensors. Raises KeyError (unknown architecture) or UsageError (`options`)."""
        return architecture_of(self).spec(self)

    def schema(self) -> Schema:
        """Return name and shape of each trained parameter, in ASCII name order."""
        return self.spec().schema


class Architecture(Protocol):
    """A family of causal language models. `model.network` calls the last two methods; only they may load torch."""

    def available(self) -> bool:
        """Whether the packages that `network` needs are installed."""

    def spec(self, shape: ModelShape) -> ModelSpec:
        """Describe the tensors of a model of this size. Raises UsageError if it cannot have `shape.options`."""

    def network(self, shape: ModelShape, weights: Any) -> Any:  # noqa: ANN401  (types that need torch)
        """Return the `Network` that computes with `weights`, a `FlatState`."""

    def initialise(self, shape: ModelShape, seed: int) -> Any:  # noqa: ANN401
        """Return random weights as a `FlatState` on the CPU."""


ARCHITECTURES: Registry[Architecture] = Registry("architecture")  # no plugins: an order must not name code to import
ARCHITECTURES.register_lazily("gpt2", "fedgpt2.model.gpt2_spec:ARCHITECTURE")
ARCHITECTURES.register_lazily("transformers", "fedgpt2.model.families.spec:ARCHITECTURE")
ARCHITECTURES.register_lazily("lora", "fedgpt2.model.lora.spec:UNQUANTISED")
ARCHITECTURES.register_lazily("qlora", "fedgpt2.model.lora.spec:FOUR_BITS")
for _name in ("llama", "mistral", "ministral", "qwen2", "qwen3", "gemma", "gemma2", "gemma3_text", "phi3", "smollm3"):
    ARCHITECTURES.register_lazily(_name, "fedgpt2.model.families.known.spec:ARCHITECTURE")


def architecture_of(shape: ModelShape) -> Architecture:
    """Return the architecture that `shape` names. Raises KeyError if it is unknown."""
    if shape.lora:
        return ARCHITECTURES[shape.lora.architecture]
    return ARCHITECTURES["gpt2" if shape.architecture is UNSET else shape.architecture]
