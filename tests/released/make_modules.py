"""Print each module of a release, the names of its `__all__`, and their arguments.

PYTHONPATH=CHECKOUT/src python tests/released/make_modules.py > tests/released/modules-COMMIT.txt
"""

import enum
import importlib
import inspect
import pkgutil
import sys

import fedgpt2


def parameters(thing):
    """Return the named parameters of one of our functions or constructors; none for anything else."""
    is_ours = callable(thing) and getattr(thing, "__module__", "").startswith("fedgpt2")
    if not is_ours or isinstance(thing, enum.EnumType):
        return []
    try:
        found = inspect.signature(thing).parameters.values()
    except ValueError:  # the constructor of a built-in class
        return []
    return [each for each in found if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)]


def spelled(parameter):
    """Return `name` for a required parameter and `name=` for another; keyword-only ones begin with `*`."""
    prefix = "*" if parameter.kind is parameter.KEYWORD_ONLY else ""
    suffix = "" if parameter.default is parameter.empty else "="
    return f"{prefix}{parameter.name}{suffix}"


def main():
    for info in pkgutil.walk_packages(fedgpt2.__path__, "fedgpt2."):
        if not info.name.endswith(
            ("__main__", "scores.adapter", "scores.harness", "scores.examples")
        ):  # these need an extra
            module = importlib.import_module(info.name)
            names = getattr(module, "__all__", ())
            calls = [f"{name}({','.join(map(spelled, parameters(getattr(module, name))))})" for name in names]
            sys.stdout.write(" ".join([info.name, *calls]).replace("()", "") + "\n")


if __name__ == "__main__":
    main()
