"""generation_config.json, the settings with which a model's makers want it to generate text."""

from collections.abc import Mapping
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct

from fedgpt2.model.families.spec import family_of, is_of_library
from fedgpt2.model.pretrained.tokenizer import added_ids, role_ids
from fedgpt2.model.pretrained.tokenizer_files import Roles
from fedgpt2.model.tokenizer.interface import Tokenizer
from fedgpt2.types import ModelShape

_Share = Annotated[float, Meta(ge=0, le=1)]


class Generation(Struct, frozen=True, omit_defaults=True):
    """The settings that `fedgpt2 sample` follows. None means that the model does not state one."""

    do_sample: bool | None = None
    temperature: Annotated[float, Meta(ge=0)] | None = None
    top_k: Annotated[int, Meta(ge=0)] | None = None
    top_p: _Share | None = None
    min_p: _Share | None = None
    repetition_penalty: Annotated[float, Meta(gt=0)] | None = None
    max_new_tokens: Annotated[int, Meta(ge=1)] | None = None
    eos_token_id: int | list[int] | None = None
    stop_strings: str | list[str] | None = None

    @property
    def stops(self) -> list[str]:
        """`stop_strings` as a list."""
        return [self.stop_strings] if isinstance(self.stop_strings, str) else self.stop_strings or []


def known_settings(stated: Mapping[str, Any]) -> Generation:
    """Return the settings of `Generation` among `stated`.

    One with an impossible value, such as vLLM's `top_k` of -1, counts as not stated: the model can still be trained.
    """
    valid = {name: stated[name] for name in Generation.__struct_fields__ if _is_valid(name, stated)}
    return msgspec.convert(valid, Generation)


def _is_valid(name: str, stated: Mapping[str, Any]) -> bool:
    try:
        msgspec.convert({name: stated[name]}, Generation)
    except (KeyError, msgspec.ValidationError):
        return False
    return True


def end_tokens(shape: ModelShape, tokenizer: Tokenizer, roles: Roles, generation: Generation) -> list[int]:
    """Return the tokens at which a model stops: first those that `generation` states, in their order."""
    stated = generation.eos_token_id
    listed = [stated] if isinstance(stated, int) else stated or []
    # Many a GPT-2 with another vocabulary has kept the id 50256, which is an ordinary word there.
    added = set(added_ids(tokenizer).values())
    ends = [token for token in listed if token in added]
    # Training puts `end_of_text` between documents, also if the model has an end token of its own.
    ends += [role_ids(tokenizer, roles).get("eos_token", tokenizer.end_of_text), tokenizer.end_of_text]
    if is_of_library(shape):
        ends += family_of(shape).end_tokens(shape)
    return list(dict.fromkeys(ends))
