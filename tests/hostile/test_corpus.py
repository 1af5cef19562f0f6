"""Inputs that `tests_integration/fuzz.py` found: none of them causes an error that is no refusal."""

from pathlib import Path

import pytest

from .parsers import PARSERS, opened

CORPUS = Path(__file__).with_name("corpus")


@pytest.mark.slow
@pytest.mark.parametrize("name", PARSERS)
def test_no_input_causes_a_fault(name):
    inputs = [file.read_bytes() for file in sorted((CORPUS / name).iterdir())]
    assert inputs
    with opened(name) as parse:
        for data in inputs:
            parse(data)
