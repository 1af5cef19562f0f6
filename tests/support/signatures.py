"""Check the types and tensor shapes in signatures, with jaxtyping and beartype.

jaxtyping's import hook checks every call, and compiles a new checker whenever a nested function is defined. For a small
model that takes several times as long as the arithmetic. So a call is not checked if a test of the same file has called
the function with arguments of the same types, shapes and dtypes.
"""

import functools
import inspect
import sys

import jaxtyping
import numpy as np
import torch
from jaxtyping import jaxtyped

_ARRAYS = (torch.Tensor, np.ndarray)
_passed = set()


def check_signatures(modules):
    """Check the functions of these modules and packages, which must not be imported yet."""
    if any(name.startswith(tuple(modules)) for name in sys.modules):
        raise RuntimeError("the modules whose signatures are to be checked are imported already")
    jaxtyping.jaxtyped = lambda typechecker: functools.partial(_checked, typechecker)  # the hook's decorator
    jaxtyping.install_import_hook(modules, "beartype.beartype")


def forget_calls():
    """Check all calls anew."""
    _passed.clear()


def _checked(typechecker, function):
    if inspect.isclass(function):
        return jaxtyped(function, typechecker=typechecker)
    place = (function.__module__, function.__code__.co_firstlineno)
    checking = None

    def call(*args, **kwargs):
        nonlocal checking
        if jaxtyping.config.jaxtyping_disable:
            return function(*args, **kwargs)
        key = (place, *map(_kind, args), *kwargs, *map(_kind, kwargs.values()))
        if key in _passed:
            return function(*args, **kwargs)
        checking = checking or jaxtyped(function, typechecker=typechecker)
        result = checking(*args, **kwargs)
        _passed.add(key)
        return result

    # A nested function is defined anew in each call of its owner, and nobody inspects it.
    return call if "<locals>" in function.__qualname__ else functools.wraps(function)(call)


def _kind(value):
    kind = type(value)
    return (kind, value.shape, value.dtype) if _is_array(kind) else kind


@functools.cache
def _is_array(kind):
    return issubclass(kind, _ARRAYS)
