"""The codecs by name. The package's `__init__.py` registers the built-in ones."""

from collections.abc import Callable

import torch
from torch import Tensor

from fedgpt2.errors import Reason, Refused, UsageError
from fedgpt2.protocol.tensors import Layout
from fedgpt2.registry import Registry
from fedgpt2.training.codec.interface import Codec, DeviceCodec, Payload, Role, Scratch, Traits
from fedgpt2.types import Schema


class _OnHost:
    """A `Codec` for values on any device, made of one that needs them on the CPU: it copies all values."""

    def __init__(self, codec: Codec) -> None:
        self._codec = codec
        self.name, self.roles, self.relative_error = codec.name, codec.roles, codec.relative_error

    def size_bounds(self, schema: Schema) -> tuple[int, int]:
        return self._codec.size_bounds(schema)

    def longest_body(self, schema: Schema) -> int:
        return self._codec.longest_body(schema)

    def open(self, header: bytes, schema: Schema, data_bytes: int) -> Layout:
        return self._codec.open(header, schema, data_bytes)

    def view(self, layout: Layout, data: memoryview) -> Tensor | None:
        return self._codec.view(layout, data)

    def encode(self, schema: Schema, values: Tensor, scratch: Scratch | None = None) -> Payload:
        return self._codec.encode(schema, values.cpu(), scratch)

    def decode_into(self, layout: Layout, data: memoryview, out: Tensor) -> None:
        values = out if out.device.type == "cpu" else torch.empty(len(out))
        self._codec.decode_into(layout, data, values)
        out.copy_(values)


CODECS: Registry[Codec] = Registry("codec")
FAMILIES: list[Callable[[str], Codec | None]] = []
"""For the codecs that no setting chooses: each returns that of a name, or None."""


def find(name: str) -> Codec | None:
    """Return the codec `name`, registered or of a family; None if there is none."""
    if name in CODECS.names:
        return CODECS[name]
    return next(filter(None, (family(name) for family in FAMILIES)), None)


def names(role: Role) -> tuple[str, ...]:
    """Return the names of the codecs for `role` ("state", "gradient" or "update"), in order of registration."""
    return tuple(name for name in CODECS.names if role in CODECS[name].roles)


def get(name: str, role: Role) -> Codec:
    """Return the codec `name`, for values on any device.

    Raises Refused(unsupported_codec) if there is none that may encode `role`.
    """
    found = find(name)
    if found is None or role not in found.roles:
        raise Refused(Reason.UNSUPPORTED_CODEC, f"{role} codec {name[:40]!r}; known here: {', '.join(names(role))}")
    return found if isinstance(found, DeviceCodec) else _OnHost(found)


def traits(name: str) -> Traits:
    """Return the traits of the codec `name`; the defaults if it states none or is unknown."""
    return getattr(find(name), "traits", Traits())


def check(flag: str, name: str, role: Role) -> None:
    """Raise UsageError unless `name`, the value of the setting `flag`, is a codec that may encode `role`."""
    if name not in names(role):
        raise UsageError(f"{flag} {name}: no such codec; one of {', '.join(names(role))}")
