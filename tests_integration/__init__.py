"""Tests with what `make test` does not install: a browser, servers, other libraries and published models."""
