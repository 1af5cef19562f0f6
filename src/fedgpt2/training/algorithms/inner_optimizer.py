"""The settings of the optimizer with which miners take local steps, as `optimizer` in an order's `ext` states them.

The entry has only the settings that differ from the defaults of the protocol, and only miners that announce it get it.
"""

from collections.abc import Iterable
from typing import Annotated, Literal

import msgspec
from msgspec import Meta, Struct

from fedgpt2.config import Optimizer
from fedgpt2.errors import ProtocolError
from fedgpt2.protocol.messages import Order

_Name = Literal["muon", "muon_whitened", "adamw", "sgd"]  # no plugins: an order must not name code to import
_Decay = Annotated[float, Meta(ge=0, lt=1)]
_Size = Annotated[float, Meta(ge=0, le=3e38)]  # finite in fp32


class _Entry(Struct, frozen=True):
    """The value of `ext.optimizer`. Miners that cannot read it use these defaults, so they must never change."""

    name: _Name = "muon"
    momentum: _Decay = 0.8
    beta2: _Decay = 0.99
    eps: _Size = 1e-8
    weight_decay: _Size = 0.1
    clip: _Size = 1.0


def changed_settings(settings: Optimizer, names: Iterable[str]) -> dict[str, object]:
    """Return those `settings` among `names` that differ from the protocol's defaults, for an order's `ext`."""
    usual = _Entry()
    return {name: getattr(settings, name) for name in names if getattr(settings, name) != getattr(usual, name)}


def stated_optimizer(order: Order) -> Optimizer | None:
    """Return the optimizer's settings in `order`; None if it states none. Raises ProtocolError."""
    try:
        entry = msgspec.convert((order.ext or {}).get("optimizer"), _Entry | None)
    except msgspec.ValidationError as error:
        raise ProtocolError(f"ext.optimizer: {error}") from error
    return None if entry is None else Optimizer(**msgspec.structs.asdict(entry))
