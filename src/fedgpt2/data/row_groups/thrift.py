"""Read Thrift's compact protocol, in which the footer of a parquet file is written.

pyarrow reads footers too, but when it is asked for the columns of some damaged ones, it ends the process.
"""

from typing import Any


def read_struct(data: bytes) -> dict[int, Any]:
    """Return the fields of the struct with which `data` begins, by their numbers.

    Raises IndexError, ValueError or RecursionError if there is none.
    """
    return _Reader(data).struct()


class _Reader:
    def __init__(self, data: bytes) -> None:
        self._data = data
        self._place = 0

    def struct(self) -> dict[int, Any]:
        fields: dict[int, Any] = {}
        number = 0
        while head := self._byte():  # four bits each: the increase of the field's number, and the type of its value
            number = number + (head >> 4) if head >> 4 else self._integer()
            fields[number] = self._value(head & 15)
        return fields

    def _value(self, kind: int) -> Any:  # noqa: ANN401
        if kind in (1, 2):  # true or false
            return kind == 1
        if kind == 3:
            return self._byte()
        if kind in (4, 5, 6):
            return self._integer()
        if kind in (7, 8):  # a float, or bytes
            return self._bytes(8 if kind == 7 else self._natural())
        if kind in (9, 10):
            return self._list()
        if kind == 12:
            return self.struct()
        raise ValueError(f"no type {kind} in footers")

    def _list(self) -> list[Any]:
        head = self._byte()
        size = head >> 4 if head >> 4 < 15 else self._natural()
        kind = max(head & 15, 3)  # in a list, true and false take a byte each
        return [self._value(kind) for _ in range(size)]

    def _integer(self) -> int:
        natural = self._natural()
        return -(natural >> 1) - 1 if natural & 1 else natural >> 1

    def _natural(self) -> int:
        result = shift = 0
        while (byte := self._byte()) & 128:
            result |= (byte & 127) << shift
            shift += 7
        return result | byte << shift

    def _bytes(self, size: int) -> bytes:
        self._place += size
        if self._place > len(self._data):
            raise IndexError("the data ends too early")
        return self._data[self._place - size : self._place]

    def _byte(self) -> int:
        self._place += 1
        return self._data[self._place - 1]
