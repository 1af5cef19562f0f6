"""What `aiohttp_internals.py` assumes of aiohttp. An override of a method that is gone would fail in silence."""

import ast
import inspect
import re
import tomllib
from pathlib import Path

import aiohttp
import pytest
from aiohttp.client_proto import ResponseHandler

from fedgpt2.network.link import aiohttp_internals

ROOT = Path(__file__).parents[3]
DOCUMENTED = {"aiohttp", "aiohttp.abc", "aiohttp.http", "aiohttp.payload", "aiohttp.web"}
OVERRIDES = [
    (cls, name)
    for _, cls in inspect.getmembers(aiohttp_internals, inspect.isclass)
    if cls.__module__ == aiohttp_internals.__name__ and cls.__base__.__module__.startswith("aiohttp")
    for name, _ in inspect.getmembers(cls, inspect.isfunction)
    if name in vars(cls) and name != "__init__"
]


@pytest.mark.parametrize(("cls", "name"), OVERRIDES)
def test_an_overridden_method_exists_with_the_same_parameters(cls, name):
    ours, theirs = getattr(cls, name), getattr(cls.__base__, name)
    assert len(inspect.signature(ours).parameters) == len(inspect.signature(theirs).parameters)
    assert inspect.iscoroutinefunction(ours) == inspect.iscoroutinefunction(theirs)


async def test_a_connector_makes_its_protocols_with_the_factory_that_is_replaced():
    async with aiohttp.TCPConnector() as connector:
        protocol = connector._factory()
    assert type(protocol) is ResponseHandler
    assert len(protocol) == 0  # the number of unread responses


def test_no_other_module_imports_undocumented_parts():
    importing = {
        path.name
        for path in (ROOT / "src").rglob("*.py")
        if "aiohttp" in (text := path.read_text())
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.ImportFrom) and node.module.startswith("aiohttp")
        if node.module not in DOCUMENTED or "RequestHandler" in text
    }
    assert importing == {"aiohttp_internals.py"}


def test_only_the_tested_series_of_aiohttp_is_allowed():
    needs = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    (pinned,) = re.findall(r"^aiohttp==(\d+)\.(\d+)\.(\d+)", (ROOT / "requirements.txt").read_text(), re.MULTILINE)
    assert f"aiohttp>={'.'.join(pinned)},<{pinned[0]}.{int(pinned[1]) + 1}" in needs
