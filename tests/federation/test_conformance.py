"""`fedgpt2 conformance`: the miner of this package passes, and each check names a section of the documentation."""

import json
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGES = ("docs/protocol.md", "docs/data-scheme.md", "spec/data.md", "spec/weights.md", "spec/checks.md")


def anchors(path):
    """The links that lead to the headings of a document."""
    headings = re.findall(r"^#+ (.+)$", (ROOT / path).read_text(), re.MULTILINE)
    return {f"{path}#{re.sub(r'[^a-z0-9 -]', '', heading.lower()).replace(' ', '-')}" for heading in headings}


def conformance(federation, axon, *flags):
    wallet = ("--wallet.name", "miners", "--wallet.hotkey", "C1", "--wallet.path", federation.wallets)
    return federation.start("conformance", ["conformance", "--axon", axon, *wallet, *flags])


@pytest.mark.slow(ci=False)
def test_the_miner_of_the_package_passes(federation):
    federation.source = "sample"
    checking = conformance(federation, federation.miner("C1").port)
    checking.ended()
    *checks, summary = checking.out.splitlines()
    assert summary == "all checks passed"
    (offers,) = [line for line in checks if not line.startswith("pass  ")]
    assert "states, duplex rounds, ext, pages" in offers
    assert offers.endswith("pages, masks, data scheme 4; lacks none")
    checks.remove(offers)
    assert 0 < sum("(optional)" in line for line in checks) < len(checks) / 4
    sections = {line.rpartition(" (")[2].removesuffix(")") for line in checks}
    assert sections <= {anchor for page in PAGES for anchor in anchors(page)}


@pytest.mark.slow
def test_an_axon_without_a_miner(federation):
    checking = conformance(federation, 1, "--json")
    checking.ended(1)
    (check,) = json.loads(checking.out)["checks"]
    assert check["got"] == "unreachable: connection refused"


def test_a_missing_address(federation):
    assert "--axon HOST:PORT" in conformance(federation, "").complaint(2)
