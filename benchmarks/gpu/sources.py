"""Make text and conversations from the Python sources that are installed, which every machine has."""

import ast
import random
import sysconfig
import warnings
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import TypeAlias

Conversation: TypeAlias = list[dict[str, str]]

_FILE_BYTES = range(2000, 200_000)  # larger files are mostly generated tables


def source_files() -> list[Path]:
    """Return the files of the standard library and of the packages beside torch, in a fixed random order."""
    folders = {Path(sysconfig.get_path("stdlib"))}
    if (torch := find_spec("torch")) and torch.origin:
        folders.add(Path(torch.origin).parents[1])
    files = sorted({str(file) for folder in folders for file in folder.rglob("*.py")})
    random.Random(0).shuffle(files)  # noqa: S311  (an order, not a secret)
    return [Path(file) for file in files]


def texts_of(files: list[Path]) -> Iterator[str]:
    """Yield the text of each file of a usual size, without copies and without what looks like a special token."""
    seen = set()
    for file in files:
        try:
            text = file.read_text(encoding="utf-8") if file.stat().st_size in _FILE_BYTES else ""
        except (OSError, UnicodeDecodeError):
            continue
        if text and "<|" not in text and hash(text) not in seen:
            seen.add(hash(text))
            yield text


def conversations_of(text: str, longest: int) -> list[Conversation]:
    """Return a conversation for each documented function: the user describes it, and the assistant writes its body.

    Their lengths vary as those of real ones do. Those with more than `longest` characters are left out.
    """
    if '"""' not in text:
        return []
    try:
        with warnings.catch_warnings(action="ignore"):  # about other people's escape sequences
            tree = ast.parse(text)
    except (SyntaxError, ValueError, RecursionError):
        return []
    methods = [node for owner in tree.body if isinstance(owner, ast.ClassDef) for node in owner.body]
    lines = text.split("\n")
    found = []
    for node in [*tree.body, *methods]:
        if isinstance(node, ast.FunctionDef) and len(node.body) > 1 and (description := ast.get_docstring(node)):
            question = f"Write `{node.name}`. {description}".strip()
            answer = "\n".join(lines[node.body[1].lineno - 1 : node.end_lineno]).strip()
            # a docstring's escapes can give characters that no file may hold
            if len(question) + len(answer) <= longest and question.replace("\n", "").isprintable():
                found.append([{"role": "user", "content": question}, {"role": "assistant", "content": answer}])
    return found
