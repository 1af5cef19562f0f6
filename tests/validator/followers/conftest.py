"""Followers start without fitting simple models to the text."""

import pytest


@pytest.fixture(autouse=True)
def _quick_start(monkeypatch, short_samples):
    monkeypatch.setattr("fedgpt2.validator.run_summary._SMALL_PAGES", 0)
