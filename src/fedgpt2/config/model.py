"""Settings of the GPT-2: its size, and a trained model to start from."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from fedgpt2.errors import UsageError
from fedgpt2.settings import Settings, setting
from fedgpt2.types import AddedToken, ModelShape

__all__ = ["PRESETS", "MinerModel", "Model", "ModelSize", "preset_of"]

PRESETS: Mapping[str, ModelShape] = {
    "tiny": ModelShape(n_layer=2, n_head=2, n_embd=16, block_size=64),
    "nano": ModelShape(n_layer=4, n_head=4, n_embd=128, block_size=128),
    "small": ModelShape(n_layer=12, n_head=12, n_embd=768, block_size=1024),
    "medium": ModelShape(n_layer=24, n_head=16, n_embd=1024, block_size=1024),
    "large": ModelShape(n_layer=36, n_head=20, n_embd=1280, block_size=1024),
    "xl": ModelShape(n_layer=48, n_head=25, n_embd=1600, block_size=1024),
}


@dataclass(frozen=True)
class ModelSize(Settings):
    """Size of the GPT-2."""

    preset: str = setting(
        "small",
        "model size: tiny, nano, small (124M), medium, large, xl, or LAYERSxHEADSxWIDTHxCONTEXT",
        common=True,
        note="tiny is 2x2x16x64 (0.8M parameters), nano 4x4x128x128 (7.2M); medium has 355M, large 774M, xl 1.6B. "
        "A fifth number is the size of the vocabulary, as for a model with added tokens.",
    )

    @property
    def shape(self) -> ModelShape:
        """The sizes of the model that `preset` names. Raises UsageError for an unknown name."""
        if self.preset in PRESETS:
            return PRESETS[self.preset]
        numbers = [int(number) for number in self.preset.split("x") if number.isdecimal() and len(number) < 6]
        vocabulary = all(size >= PRESETS["small"].vocab_size for size in numbers[4:])
        if len(numbers) not in (4, 5) or min(numbers) < 1 or numbers[2] % numbers[1] or not vocabulary:
            raise UsageError(
                f"--model.preset {self.preset}: no such preset; one of {', '.join(PRESETS)}, or a size such as "
                "12x12x768x1024, whose width is a multiple of its heads"
            )
        return ModelShape(*numbers)


@dataclass(frozen=True)
class Model(ModelSize):
    """The GPT-2 to train."""

    init: str = setting(
        "",
        "trained GPT-2 to start from: a folder, or OWNER/NAME on the Hugging Face hub",
        note="Its size replaces `--model.preset`. See models.md.",
    )
    # These come from the tokeniser of `init`, and have no flags.
    added_tokens: tuple[AddedToken, ...] = field(default=(), repr=False)
    token_roles: tuple[tuple[str, str], ...] = field(default=(), repr=False)  # such as ("pad_token", "<|pad|>")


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
    size = f"{shape.n_layer}x{shape.n_head}x{shape.n_embd}x{shape.block_size}"
    vocabulary = "" if shape.vocab_size == PRESETS["small"].vocab_size else f"x{shape.vocab_size}"
    return next((name for name, preset in PRESETS.items() if preset == shape), size + vocabulary)
