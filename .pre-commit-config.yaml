# The hooks are what `make check` runs, from the project's own virtual environment.
fail_fast: true
repos:
  - repo: local
    hooks:
      - {id: ruff, name: ruff, entry: .venv/bin/ruff check, language: system, types: [python]}
      - {id: format, name: ruff format, entry: .venv/bin/ruff format --check, language: system, types: [python]}
      - {id: codespell, name: codespell, entry: .venv/bin/codespell, language: system, types: [text]}
      - {id: mypy, name: mypy, entry: .venv/bin/mypy, language: system, pass_filenames: false, types: [python]}
      - {id: imports, name: import-linter, entry: .venv/bin/lint-imports, language: system, pass_filenames: false, types: [python]}
      - {id: layout, name: layout, entry: .venv/bin/python -m pytest -q tests/project/test_layout.py, language: system, pass_filenames: false}
