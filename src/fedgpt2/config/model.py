"""Settings of the model: its size, a trained model to start from, adapters, and the sharing of their frozen base."""

from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass, field
from pathlib import PurePath

import msgspec
from msgspec import UNSET, structs

from fedgpt2.errors import UsageError
from fedgpt2.setting_fields import Settings, auto, setting
from fedgpt2.types import ARCHITECTURES, MOST_RANK, Adapters, AddedToken, ModelShape

PRESETS: Mapping[str, ModelShape] = {
    "tiny": ModelShape(n_layer=2, n_head=2, n_embd=16, block_size=64),
    "nano": ModelShape(n_layer=4, n_head=4, n_embd=128, block_size=128),
    "small": ModelShape(n_layer=12, n_head=12, n_embd=768, block_size=1024),
    "medium": ModelShape(n_layer=24, n_head=16, n_embd=1024, block_size=1024),
    "large": ModelShape(n_layer=36, n_head=20, n_embd=1280, block_size=1024),
    "xl": ModelShape(n_layer=48, n_head=25, n_embd=1600, block_size=1024),
    # Like `small`, it is mostly matrices; the embedded text has 20 tokens for each of its parameters.
    "scale": ModelShape(n_layer=3, n_head=2, n_embd=64, block_size=64, vocab_size=512),
}
FORMS = ("auto", "published", "text")  # of the export of a model that also reads images or sound

_GPT2_TOKENS = PRESETS["small"].vocab_size
_LEAST_TOKENS = 257  # of a trained vocabulary: the bytes, and the end of a text
_MOST_TOKENS = 1 << 19
_LORA = "+lora"  # in a preset, between the base and its adapters as JSON


@dataclass(frozen=True)
class ModelSize(Settings):
    """Size of the model."""

    preset: str = setting(
        "small",
        "model: tiny, nano, small (124M), medium, large, xl, scale, or LAYERSxHEADSxWIDTHxCONTEXT",
        common=True,
        note="tiny is 2x2x16x64 (0.8M parameters), nano 4x4x128x128 (7.2M); medium has 355M, large 774M, xl 1.6B. "
        "scale is 3x2x64x64 with `--model.vocabulary 512` (0.19M), for experiments. An optional fifth number is "
        "the vocabulary size; one below GPT-2's implies `--model.vocabulary`.",
    )

    @property
    def shape(self) -> ModelShape:
        """The model that `preset` names, in full as `ARCHITECTURE:SIZES{OPTIONS}+lora{ADAPTERS}`. Raises UsageError."""
        base, has_lora, adapters = self.preset.partition(_LORA)
        if has_lora:
            try:
                return structs.replace(ModelSize(base).shape, lora=msgspec.json.decode(adapters, type=Adapters))
            except msgspec.DecodeError as error:
                raise UsageError(f"--model.preset {self.title}: {error}; for adapters, use --lora.rank") from error
        if self.preset in PRESETS:
            return PRESETS[self.preset]
        architecture, _, sizes = self.title.rpartition(":")
        if architecture:
            ARCHITECTURES.get(architecture, "--model.preset")
        numbers = [int(number) for number in sizes.split("x") if number.isdecimal() and len(number) < 8]
        if len(numbers) not in (4, 5) or min(numbers) < 1 or numbers[2] % numbers[1]:
            raise UsageError(
                f"--model.preset {self.preset}: no such preset; one of {', '.join(PRESETS)}, or a size such as "
                "12x12x768x1024, whose width is a multiple of its heads"
            )
        architecture = "" if architecture == "gpt2" else architecture  # which orders leave out
        layers, heads, width, context, *vocabulary = numbers
        tokens = vocabulary[0] if vocabulary else _GPT2_TOKENS
        options = self.preset.removeprefix(self.title)
        return ModelShape(layers, heads, width, context, tokens, architecture or UNSET, options or UNSET)

    @property
    def title(self) -> str:
        """`preset` without the options of its architecture, which are too long to show."""
        base, lora, _ = self.preset.partition(_LORA)
        return base.partition("{")[0] + lora


@dataclass(frozen=True)
class Model(ModelSize):
    """The model to train."""

    init: str = setting(
        "",
        "trained model to start from: a run, a folder, or OWNER/NAME on the Hugging Face hub",
        note="Its size replaces `--model.preset`. See models.md.",
    )
    # These come from the tokeniser of `origin`, and have no flags.
    added_tokens: tuple[AddedToken, ...] = field(default=(), repr=False)
    token_roles: tuple[tuple[str, str], ...] = field(default=(), repr=False)  # such as ("pad_token", "<|pad|>")
    _: KW_ONLY
    vocabulary: int = setting(
        0,
        "vocabulary size of a byte-level BPE to train on the data set; 0: the model's tokeniser",
        note="Only for training from scratch. At least 257. See models.md.",
        least=0,
        most=_MOST_TOKENS,
    )
    config: str = setting(
        "",
        "config.json of a model to train from random weights, its folder, or OWNER/NAME",
        note="It replaces `--model.preset`; a tokeniser beside it is used. See models.md.",
    )

    @property
    def name(self) -> str:
        """What people call the model, such as `distilgpt2` or `small`. It omits folders, which may be private."""
        return PurePath(self.init).name.partition("@")[0] or self.title

    @property
    def origin(self) -> str:
        """The model whose sizes and tokeniser a new run takes; empty if there is none. Raises UsageError."""
        if self.init and self.config:
            raise UsageError("--model.config is for random weights, and --model.init has weights: leave one out")
        return self.init or self.config

    @property
    def shape(self) -> ModelShape:
        """The sizes of the model. Raises UsageError for an unknown preset."""
        named = super().shape
        return structs.replace(named, vocab_size=self.vocabulary) if self.vocabulary else named

    @property
    def trained_vocabulary(self) -> int:
        """The tokens of the tokeniser that a new run trains; 0 if it trains none. Raises UsageError."""
        if self.init and self.vocabulary:
            raise UsageError(
                "--model.vocabulary is for random weights, and --model.init has a tokeniser: leave one out"
            )
        size = self.shape.vocab_size
        if self.origin or not (self.vocabulary or size < _GPT2_TOKENS):
            return 0
        if not _LEAST_TOKENS <= size <= _MOST_TOKENS:
            raise UsageError(f"--model.vocabulary {size}: {_LEAST_TOKENS} to {_MOST_TOKENS:,}, with the 256 bytes")
        return size


@dataclass(frozen=True)
class Lora(Settings):
    """Low-rank adapters (LoRA) on a frozen model."""

    rank: int = setting(
        0,
        "rank of LoRA adapters to train on --model.init, such as 16; 0: train all weights",
        note="See lora.md.",
        least=0,
        most=MOST_RANK,
    )
    bits: int = setting(
        auto(16),
        "bits of the frozen weights on all machines: 16, or 4 (QLoRA)",
        note="In place of 16, a CPU without fast bf16 uses 32. The default is 16, or that of the adapter in "
        "`--model.init`.",
    )
    embeddings: str = setting(
        auto("template"),
        "tokens whose embeddings are trained: template, or missing (only those that have none)",
        note="`template` also trains the special tokens of the chat template. It is the default unless the model "
        "is tuned for chat.",
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.bits not in (4, 16):
            raise UsageError(f"--lora.bits {self.bits}: 16 or 4")
        if self.embeddings not in ("template", "missing"):
            raise UsageError(f"--lora.embeddings {self.embeddings}: template or missing")


@dataclass(frozen=True)
class MinerModel(Settings):
    """Model sizes a miner accepts."""

    preset: str = setting("", "only model size to accept: tiny, nano, small, medium, large or xl; empty: any")

    @property
    def shape(self) -> ModelShape | None:
        """The only model size accepted; None if any is. Raises UsageError for an unknown name."""
        return Model(self.preset).shape if self.preset else None


def preset_of(shape: ModelShape) -> str:
    """Return the value of `--model.preset` that means `shape`."""
    if shape.lora:
        return preset_of(shape.without_lora()) + _LORA + msgspec.json.encode(shape.lora).decode()
    size = f"{shape.n_layer}x{shape.n_head}x{shape.n_embd}x{shape.block_size}"
    vocabulary = "" if shape.vocab_size == _GPT2_TOKENS else f"x{shape.vocab_size}"
    architecture = "" if shape.architecture is UNSET else f"{shape.architecture}:"
    in_full = architecture + size + vocabulary + (shape.options or "")
    return next((name for name, preset in PRESETS.items() if preset == shape), in_full)


@dataclass(frozen=True)
class BaseConsent(Settings):
    """Base models on which this machine computes for a validator that trains adapters."""

    allow: tuple[str, ...] = setting(
        (),
        "private base models that may be used: OWNER/NAME (with your hub token), or a folder",
        note="A run directory stands for the base of that run. See lora.md.",
        paths=True,
    )
    max_gb: float = setting(
        0.0, "size limit of a base model's files, in GB; 0: four times the memory of the device", least=0
    )


@dataclass(frozen=True)
class BaseSharing(BaseConsent):
    """The base model below the adapters of a run."""

    share: bool = setting(
        False,
        "send the base model to machines that cannot get it from the hub",
        note="They keep it, so its licence must allow that. See lora.md.",
    )


def check_form(form: str) -> None:
    """Raise UsageError unless `form` is one of `FORMS`."""
    if form not in FORMS:
        raise UsageError(f"--form {form}: one of {', '.join(FORMS)}")
