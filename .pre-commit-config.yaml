# `pre-commit install` runs these before each commit, with the tools that `make install` has installed.
repos:
  - repo: local
    hooks:
      - id: format
        name: format
        entry: .venv/bin/ruff format
        language: system
        types_or: [python, pyi]
      - id: lint
        name: lint
        entry: .venv/bin/ruff check
        language: system
        types_or: [python, pyi]
      - id: imports
        name: layers and import cycles
        entry: .venv/bin/lint-imports --no-cache
        language: system
        pass_filenames: false
      - id: rules
        name: rules of CONTRIBUTING.md
        entry: .venv/bin/python -m pytest -q -p no:randomly tests/checks/test_tidy.py
        language: system
        pass_filenames: false
