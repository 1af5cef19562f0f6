"""Find the object that a setting names, such as an aggregation rule: a registered one, or one imported as a plugin."""

import importlib
import os
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from importlib.machinery import PathFinder
from pathlib import Path
from pkgutil import resolve_name
from types import ModuleType
from typing import Generic, TypeVar

from fedgpt2.errors import FedGPT2Error, UsageError

T = TypeVar("T")

_FAILURES = (Exception, SystemExit)  # a plugin may raise any exception, or call sys.exit()


@dataclass(frozen=True)
class _Lazy:
    path: str


class Registry(Generic[T]):
    """The items of one kind, such as all aggregation rules, by name.

    With `adapt`, `get` also accepts the name of a plugin, `package.module:object`. `adapt(name, object)` turns the
    imported object into an item, or raises TypeError with one line that says what is expected.
    """

    def __init__(self, kind: str, adapt: Callable[[str, object], T] | None = None) -> None:
        """`kind`: what error messages call an item, such as "rule"."""
        self._kind = kind
        self._adapt = adapt
        self._items: dict[str, T | _Lazy] = {}
        self._imported: dict[str, T] = {}

    @property
    def names(self) -> tuple[str, ...]:
        """Names of the registered items, in order of registration."""
        return tuple(self._items)

    def register(self, name: str, item: T) -> None:
        """Add an item. Raises ValueError if the name is taken or contains a colon."""
        self._add(name, item)

    def register_lazily(self, name: str, path: str) -> None:
        """Add the item `package.module:object`, which is imported when it is first used. Raises as `register` does."""
        self._add(name, _Lazy(path))

    def _add(self, name: str, item: T | _Lazy) -> None:
        if name in self._items or ":" in name:
            raise ValueError(f"{name!r}: the name of a {self._kind} must be new and have no colon")
        self._items[name] = item

    def __getitem__(self, name: str) -> T:
        """Return the item registered under `name`. Raises KeyError if there is none."""
        item = self._items[name]
        found: T = resolve_name(item.path) if isinstance(item, _Lazy) else item
        return found

    def get(self, name: str, flag: str) -> T:
        """Return the item called `name`. `flag`: the setting whose value is `name`, for error messages.

        Raises UsageError if the name is unknown or its import fails.
        """
        if name in self._items:
            return self[name]
        if self._adapt is None or ":" not in name:
            raise UsageError(f"{flag} {name}: no such {self._kind}; one of {', '.join(self._items)}")
        if name not in self._imported:
            loaded = load(name, flag)
            with plugin_errors(lambda what: UsageError(f"{flag} {name}: {what}")):
                self._imported[name] = self._adapt(name, loaded)
        return self._imported[name]


def load(path: str, flag: str) -> object:
    """Import and return the object that `path` names as `package.module:object`. Raises UsageError if that fails."""
    module_name, _, attribute = path.partition(":")
    if not (module_name and attribute):
        raise UsageError(f"{flag} {path!r}: write it as package.module:object")
    with plugin_errors(lambda what: UsageError(f"{flag} {path}: {what}")):
        module = _import(module_name)
    if not hasattr(module, attribute):
        raise UsageError(f"{flag} {path}: {module_name} has no {attribute}")
    loaded: object = getattr(module, attribute)
    return loaded


def _import(name: str) -> object:
    """Import a module; the current folder is searched first.

    If the module is there, its later imports also find that folder, after all others.
    """
    folder = os.getcwd()
    _prefer_own_package(name, Path(folder))
    sys.path.insert(0, folder)
    try:
        module = importlib.import_module(name)
    finally:
        sys.path.remove(folder)
    if PathFinder.find_spec(name.partition(".")[0], [folder]) and folder not in sys.path:
        sys.path.append(folder)
    return module


def _prefer_own_package(name: str, folder: Path) -> None:
    """Let a folder without an `__init__.py` win against an installed package, such as Opacus's `examples`."""
    package, *rest = name.split(".")
    has_module = bool(rest) and Path(folder, package, f"{rest[0]}.py").is_file()
    if has_module and package not in sys.modules and not Path(folder, package, "__init__.py").exists():
        sys.modules[package] = ModuleType(package)
        sys.modules[package].__path__ = [str(folder / package)]


@contextmanager
def plugin_errors(failure: Callable[[str], FedGPT2Error]) -> Iterator[None]:
    """Replace any exception raised in this context by `failure("ExceptionName: first line of its message")`."""
    try:
        yield
    except _FAILURES as error:
        raise failure(f"{type(error).__name__}: {_first_line(error)}") from error


def _first_line(error: BaseException) -> str:
    """Return the first line of an exception's message; works even if its `__str__` fails."""
    text = str(traceback.TracebackException(type(error), error, None))
    return (text.splitlines() or [""])[0]
