"""Give the objects that a simulation hands out the attributes and the forms that they had in 0a6a106."""

import dataclasses
from types import ModuleType
from typing import TYPE_CHECKING, Any

import msgspec

if TYPE_CHECKING:
    from torch import Tensor

    from fedgpt2.simulate.attacks.base import RoundView

__all__ = ["extend_board", "extend_types", "extend_view"]


def extend_types(types: ModuleType) -> None:
    """`ModelShape` was a dataclass: let `dataclasses.asdict`, `fields` and `replace` work on it."""
    shape = types.ModelShape
    members: list[Any] = [(each.name, int) for each in msgspec.structs.fields(shape)]
    members[-1] = (*members[-1], dataclasses.field(default=shape(1, 1, 1, 1).vocab_size))
    model = dataclasses.make_dataclass(shape.__name__, members, frozen=True)
    shape.__dataclass_fields__ = vars(model)["__dataclass_fields__"]
    shape.__dataclass_params__ = vars(model)["__dataclass_params__"]


def extend_board(board: ModuleType) -> None:
    """Add the former names of the totals in `Result.board`."""
    for former, today in {"facts": "start", "accounts": "miners", "spent": "times"}.items():
        setattr(board.Board, former, property(lambda self, name=today: getattr(self, name)))  # type: ignore[misc]
    board.Board.seconds = property(lambda self: self.times.total)


def extend_view(base: ModuleType) -> None:
    """Add `Scene.defence`, and the former name of `Order.sequence`."""
    base.RoundView.defence = _defence
    base.Order.age = base.Order.sequence


def _defence(view: "RoundView", rows: "Tensor", f: int) -> "Tensor":
    """Return the aggregate [d] of `rows` [n, d] by the run's rule, for `f` hostile ones."""
    out = rows.new_empty(rows.shape[1])
    view.pipeline(list(rows), None, f, out)
    return out
