"""The package's source, for tests of what it may contain."""

import ast
import re
from pathlib import Path

PACKAGE = Path(__file__).parents[2] / "src" / "fedgpt2"


def sources(*but):
    """Return the package's files, without those of the subpackages `but`."""
    return [path for path in sorted(PACKAGE.rglob("*.py")) if not any(PACKAGE / name in path.parents for name in but)]


def trees(paths, pattern):
    """Yield the path and syntax tree of each file in which `pattern` occurs. Walking all trees would take seconds."""
    for path in paths:
        text = path.read_text()
        if re.search(pattern, text):
            yield path, ast.parse(text)
