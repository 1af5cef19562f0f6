"""The interface of the layouts by which an earlier data scheme reads conversations. `compat` implements it."""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from typing import Protocol

from fedgpt2.data.formats.cells import Columns, Record
from fedgpt2.model.chat.template import Conversation, Message
from fedgpt2.registry import Registry

__all__ = ["FROZEN_LAYOUTS", "FrozenLayout", "FrozenTurns"]


class _Reader(ABC):
    @property
    @abstractmethod
    def columns(self) -> list[str]: ...


class FrozenLayout(_Reader):
    """Each record is a conversation."""

    @abstractmethod
    def conversation(self, record: Record) -> Conversation:
        """Return the messages of a record. Raises ValueError."""


class FrozenTurns(_Reader):
    """Each record is one message."""

    group: str

    @abstractmethod
    def messages(self, records: Iterable[Record]) -> Iterator[tuple[object, Message]]:
        """Yield the value in the column `group` and the message of each record. Raises ValueError."""


class _Layouts(Protocol):
    def layout_of(self, columns: Columns) -> FrozenLayout | None: ...
    def named_layout(self, wanted: str, columns: Columns) -> FrozenLayout | None: ...
    def turns_of(self, columns: Columns) -> FrozenTurns | None: ...


FROZEN_LAYOUTS: Registry[_Layouts] = Registry("data scheme")
