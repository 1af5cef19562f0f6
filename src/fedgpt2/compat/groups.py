"""Give the classes of `fedgpt2.config` the arguments and attributes that they had in a released version."""

import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import fields
from functools import partial, wraps
from types import ModuleType
from typing import Any

from fedgpt2.compat.former import FORMER
from fedgpt2.compat.settings import translate
from fedgpt2.settings import plain

__all__ = ["extend_config"]

_GROUPS = {"Optimizer": "optimizer.", "Ranking": "ranking.", "Run": "run.", "Limits": "limits."}

_POSITIONS = {
    "Codec": "state gradient",
    "Limits": "message_bytes header_bytes model_parameters gradient_norm request_seconds progress_seconds",
    "Optimizer": "name lr min_lr warmup horizon beta1 beta2 eps weight_decay clip",
    "Ranking": "tokens sample trial audit score basis recent blend own smooth mu sigma beta tau caution memory "
    "clean_rounds waive power",
    "Run": "dir seed threads eval_every eval_windows score_windows plain",
    "SimulationConfig": "miners attack byzantine rounds device model data round gradient codec optimizer aggregation "
    "ranking checkpoint limits run",
}
"""The order of the arguments in 0a6a106; it applies to positional arguments that do not fit today's."""

_DERIVED: Mapping[str, Callable[[Any], object]] = {
    "optimizer.beta1": lambda group: group.momentum,
    "optimizer.min_lr": lambda group: group.lr * group.min_lr_factor,
    "ranking.sample": lambda group: group.audits,
}
"""Former attributes that follow from today's. The others have their former default."""


def extend_config(config: ModuleType) -> None:
    """Extend the classes of the module `fedgpt2.config`."""
    for name in _POSITIONS:
        kind, prefix = getattr(config, name), _GROUPS.get(name, "?")
        today = {each.name for each in fields(kind)}
        former = {key.removeprefix(prefix) for key in FORMER if key.startswith(prefix)} - today
        for attribute in former:
            key = prefix + attribute
            setattr(kind, attribute, property(_DERIVED.get(key, partial(_default, key))))
        kind.__init__ = _accepting(kind, prefix, former)


def _default(key: str, _group: object) -> object:
    return FORMER[key].default


def _accepting(kind: type, prefix: str, former: set[str]) -> Callable[..., None]:
    """Return the `__init__` of `kind`, which also accepts the arguments `former` and their former order."""
    init, defaults = vars(kind)["__init__"], {prefix + each.name: each.default for each in fields(kind)}

    @wraps(init)
    def accepting(self: object, *args: object, **given: Any) -> None:  # noqa: ANN401  (values of settings)
        names = _names(kind, args)
        if len(args) > len(names) or given.keys() & names[: len(args)]:
            init(self, *args, **given)  # raises Python's own TypeError
        given = dict(zip(names, args, strict=False)) | given
        now = {name: value for name, value in given.items() if name not in former}
        init(self, **now)
        if kind.__name__ in _GROUPS:
            dumped = given.keys() >= former | vars(self).keys()  # JSON of a run, whose former keys repeat the others
            old = {} if dumped else {name: given[name] for name in former & given.keys()}
            sources = [{prefix + name: value for name, value in each.items()} for each in (now, old)]
            values = translate(defaults, sources, partial(print, file=sys.stderr))
            init(self, **{key.removeprefix(prefix): value for key, value in values.items() if key.startswith(prefix)})

    return accepting


def _names(kind: type, args: Sequence[object]) -> list[str]:
    """Return the names of the positional arguments, in today's order if they fit it."""
    today = fields(kind)
    kinds = [type(plain(each.default)) for each in today]
    fit = all(isinstance(arg, (int, float) if each is float else each) for arg, each in zip(args, kinds, strict=False))
    encoding = kind.__name__ == "Codec" and args[:1] in (("fp32",), ("bf16",))  # today the profile comes first
    if fit and not encoding and len(args) <= len(today):
        return [each.name for each in today]
    return _POSITIONS[kind.__name__].split()
