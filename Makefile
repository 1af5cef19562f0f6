# make install | demo | test | test-slow | test-long | test-gpu | check | bench | bench-gpu | results | docs | site
#     PYTHON names the interpreter to start from (3.11 to 3.13); ARGS go to the program; JOBS: tests at a time

PYTHON ?= python3
# auto: as many as the cores and the memory allow
JOBS ?= auto
# the device of test-gpu: cuda or mps
GPU ?= $(if $(filter Darwin,$(shell uname)),mps,cuda)
VENV := .venv
BIN := $(VENV)/bin
RUN_STAMP := $(VENV)/.installed
TEST_STAMP := $(VENV)/.installed-test
LONG_STAMP := $(VENV)/.installed-long

# the tests start hundreds of processes, and each would compile the package anew
unexport PYTHONDONTWRITEBYTECODE

.PHONY: install demo test test-slow test-long test-gpu check unit bench bench-gpu results docs site clean

install: $(RUN_STAMP)

demo: $(RUN_STAMP)
	$(BIN)/fedgpt2 demo $(ARGS)

test: $(TEST_STAMP)
	$(MAKE) --jobs=2 check unit

check: $(TEST_STAMP)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports
	$(BIN)/codespell
	$(BIN)/zensical build --strict

unit: $(TEST_STAMP)
	$(BIN)/python -m pytest -n $(JOBS) -m "not slow" --durations=20 $(or $(ARGS),--guarded)

# further cases and large numbers of examples; CI runs them after `make test`
test-slow: $(TEST_STAMP)
	$(BIN)/python -m pytest -n $(JOBS) -m "slow and not slow(ci=False)" --durations=20 $(ARGS)

# a browser and other programs of Debian take part in tests_integration; scripts/test-packages.sh installs them
test-long: $(LONG_STAMP)
	$(BIN)/python -m pytest tests_integration $(ARGS)
	$(BIN)/python -m pytest -n 2 -m "slow(ci=False)" $(ARGS)

# the scenarios that `make test` runs on emulated GPUs, on the real one of this machine
test-gpu: $(TEST_STAMP)
	REAL_GPU=$(GPU) $(BIN)/python -m pytest tests/gpu/test_scenarios.py tests/gpu/test_faults.py \
		tests/gpu/test_protected_rows.py -k "not test_protected_rows or one_more_person or a_replayed_row" $(ARGS)

bench: $(TEST_STAMP)
	$(BIN)/python -m benchmarks.bench transport $(ARGS)
	$(BIN)/python -m benchmarks.bench codec $(ARGS)
	$(BIN)/python -m benchmarks.bench compute $(ARGS)
	$(BIN)/python -m benchmarks.bench round $(ARGS)
	$(BIN)/python -m benchmarks.bench aggregation $(ARGS)

# `train` on the GPU of this machine, beside the rivals that are installed; ARGS names the rows
bench-gpu: $(TEST_STAMP)
	$(BIN)/python -m benchmarks.gpu $(ARGS)

# all that we aim at on a GPU, in a few hours; the race needs root
results: $(TEST_STAMP)
	$(BIN)/python -m pip install --quiet $$(grep -E '^(torchft|opentelemetry)' benchmarks/requirements.txt)
	$(BIN)/python -m benchmarks.gpu.everything $(ARGS)

docs: $(RUN_STAMP)
	$(BIN)/python scripts/write_reference.py
	$(BIN)/python -m benchmarks.figures

# the documentation as a web site, in site/
site: $(TEST_STAMP)
	$(BIN)/zensical build --strict

clean:
	rm -rf $(VENV) site .cache build dist .coverage .hypothesis .mypy_cache .pytest_cache .ruff_cache .import_linter_cache

$(BIN)/python:
	@$(PYTHON) -c 'import sys; sys.exit(not (3, 11) <= sys.version_info < (3, 14))' \
		|| { echo "$(PYTHON) is not Python 3.11 to 3.13; name another one: make PYTHON=python3.12"; exit 1; }
	$(PYTHON) -m venv $(VENV) || { rm -rf $(VENV); exit 1; }

# torch first: everything after it is small, and a pin that is already met is not looked at again
$(RUN_STAMP): $(BIN)/python requirements.txt pyproject.toml
	@echo "Installing into $(VENV). On Linux, PyTorch comes with CUDA: an estimated 3 GB to download."
	@echo "docs/troubleshooting.md says how to get the much smaller PyTorch for CPUs."
	$(BIN)/python -m pip install $(PIP_FLAGS) $$(grep '^torch==' requirements.txt)
	$(BIN)/python -m pip install $(PIP_FLAGS) --quiet -r requirements.txt
	$(BIN)/python -m pip install --quiet --no-deps --editable .
	$(BIN)/python -m compileall -q src
	touch $@

$(LONG_STAMP): $(TEST_STAMP) requirements-integration.txt
	$(BIN)/python -m pip install --quiet --no-compile -r requirements-integration.txt
	touch $@

# compiling takes most of an installation's time, and the tests import few of these modules
$(TEST_STAMP): PIP_FLAGS := --no-compile
$(TEST_STAMP): $(RUN_STAMP) requirements-test.txt
	$(BIN)/python -m pip install $(PIP_FLAGS) --quiet -r requirements-test.txt
	touch $@
