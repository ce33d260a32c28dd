# The same commands on a desk and in CI. Each creates its own environment. You need make, git and Python 3.11 or newer;
# CONTRIBUTING.md says which commands need more.
#
#   make demo          watch it work
#   make test          the test suite without its slow tests, under 4 minutes on two slow cores
#   make test-quick    the parts below the node, about a minute
#   make test-all      the test suite on every Python from 3.11 to 3.15 that is there
#   make test-newest   the test suite with the newest Python, and the newest version of every dependency
#   make test-django   the Django package with Django 6, on a Python that is new enough
#   make check         format, lint, types, tidiness
#   make release-check the shards that a release needs, about two hours; SHARDS="docs heavy-sql-*" chooses others
#   make shards        all shards, how long they take, and which of them have passed
#   make integration   the slow tests, whole deployments, Prometheus, a browser; as root, it changes the host
#   make heavy         the long and large versions of all other tests, several hours
#   make applications  Wagtail and five other applications, on a cluster and on an SQLite file
#   make sim           1,000 seeds of the simulator, about 15 minutes
#   make chaos         real processes, and a nemesis
#   make bench         the benchmarks, beside other systems
#   make docs          the documentation site
#   make dist          the wheel, which runs the README on each Python

# The system's Python is built with profile-guided optimisation, and one from pyenv is not, so tests take longer on it.
# Debian's can create no environment without the package python3-venv.
PYTHON ?= $(shell /usr/bin/python3.11 -c 'import ensurepip' 2>/dev/null && echo /usr/bin/python3.11 \
	|| command -v python3.11 || command -v python3)
VENV   ?= .venv
$(if $(strip $(VENV)),,$(error VENV is empty: name a directory, or unset the variable))
BIN    := $(VENV)/bin
# Order and random data of the tests follow from this number: `make test SEED=7`, or `SEED=random` for a new one.
SEED   ?= 1
ARGS   ?=
# For `make integration` and `make heavy`: one part of tests/checks/shards.py, and the programs to install for it.
PART     :=
PROGRAMS := $(if $(PART),,all)
# Set by tests/checks/steps.py, which repeats a test that has timed out only in the targets that use these options.
REPORTS  :=
checks_options := -p tests.checks.plugin $(PART:%=--part=%) $(if $(REPORTS),--reports='$(REPORTS)')

# Most environments compile only the modules that their tests import, and have to keep the result.
unexport PYTHONDONTWRITEBYTECODE

ifeq ($(SEED),random)
seed_option :=
else
seed_option := --randomly-seed=$(SEED)
endif

VERSIONS := 3.11 3.12 3.13 3.14 3.15
# Where `make pythons` installs the versions that this host lacks.
CONDA := $(CURDIR)/.venv/conda-forge
# The interpreter of one version, if there is one that runs: by its name, as pyenv installs it, or from conda-forge.
find_python = $(shell for python in python$(1) "$$HOME"/.pyenv/versions/$(1).*/bin/python \
	"$(CONDA)/python$(1)/bin/python$(1)"; do "$$python" -c '' 2>/dev/null && echo "$$python" && break; done; true)
FOUND_PYTHONS = $(foreach version,$(VERSIONS),$(call find_python,$(version)))
# Interpreters of `make test-all` and `make test-pythons`, for example PYTHONS="python3.12 /opt/python3.14/bin/python3".
PYTHONS ?= $(FOUND_PYTHONS)
# What may differ between versions of Python: annotations, syntax trees, frames, bytecode, the internals of asyncio,
# and the order of everything.
PORTABLE := tests/typed tests/package/test_state_machine.py tests/machine_api/test_snapshot_format.py tests/manual/test_docs.py \
	tests/walrus/test_interruptions.py tests/client/api/test_elections.py tests/worker/test_workers.py \
	tests/worker/test_attempts.py tests/cli/sql/test_dumps.py tests/node/test_interrupter.py \
	tests/client/api/test_lock_mistakes.py tests/client/api/test_left_threads.py tests/program \
	tests/package/test_interpreter.py tests/client/test_first_use_at_exit.py tests/costs/test_counts.py \
	tests/cli/test_replay_stack.py tests/cli/test_replay_thread.py \
	tests/node/test_stop_snapshot.py::test_the_interpreter_ends \
	tests/walrus/test_after_errors.py::test_each_append_is_synced_under_eager_tasks
# Large cases in these files. They do not depend on the version, and `make integration` runs them once.
NOT_PORTABLE := tests/cli/sql/test_dumps.py::test_a_database_above_the_size_of_a_command \
	tests/manual/test_docs.py::test_the_story_in_the_page_on_simulation_is_such_as_its_program_tells
# What a new Python is most likely to break, for `make test-newest-python`. Its environment has no gevent.
FRAGILE := tests/package/test_interpreter.py tests/program tests/client/test_exit.py tests/typed/test_annotations.py \
	tests/typed/test_short_annotations.py tests/django/test_functions.py tests/django/test_patterns.py
# The parts that work without a real node, for `make test-quick`. Pytest refuses a path that no longer exists.
QUICK := tests/raft tests/walrus tests/wire tests/store tests/typed tests/machines tests/program tests/replica \
	tests/client/core tests/backup
# What uses each dependency, for `make test-floors`.
DEPENDENT := tests/cli/test_help.py tests/cli/test_kv.py tests/cli/test_certs.py tests/cli/test_terminal.py \
	tests/cli/sql/test_rows.py tests/http/test_calls.py tests/http/test_keys.py tests/http/test_metrics.py \
	tests/sql/test_functions.py tests/sql/test_connection_state.py tests/sql/test_quick.py tests/sql/test_known_reads.py \
	tests/django/test_functions.py tests/package/test_otel.py tests/client/test_dialling.py \
	tests/sql/test_determinism.py tests/sql/test_dialect.py tests/wire/test_format.py tests/wire/test_decoders.py \
	tests/jobs/test_schedules.py tests/typed/test_large_containers.py tests/node/test_unreachable.py \
	tests/node/test_certificate_files.py tests/http/test_server.py tests/http/test_carriers.py::test_both_carry_the_same \
	tests/node/test_tls.py::test_a_cluster_and_its_clients_speak_over_mutual_tls

.PHONY: demo test test-quick test-all test-pythons pythons test-floors test-newest integration check docs dist
.PHONY: test-django format bench sim heavy applications chaos mutants install clean
.PHONY: release-check shards which-python programs test-newest-python test-last-release
.DEFAULT_GOAL := help

help: ; @sed -n 's/^#   make/  make/p' Makefile
.PHONY: help

define require_python
	@test -n "$(PYTHON)" || { echo "make: Python 3.11 or newer is needed: set PYTHON=/path/to/python3.11" >&2; exit 1; }
	@"$(PYTHON)" -c 'import sys; sys.exit(sys.version_info < (3, 11) and "make: $(PYTHON) is older than Python 3.11")'
endef

which-python:
	$(require_python)
	@echo "$(PYTHON)"

# Without site-packages (-S), where another package called `tests` would hide this project's folder.
release-check:
	$(if $(ARGS)$(SHARD)$(shards)$(filter-out $@,$(MAKECMDGOALS)),$(error choose shards with SHARDS="NAME ..."; make shards lists them))
	$(require_python)
	@"$(PYTHON)" -S -m tests.checks release "$(SHARDS)"

shards:
	$(require_python)
	@"$(PYTHON)" -S -m tests.checks list "$(SHARDS)"

install: $(VENV)/.ready

# An attempt that has failed leaves an environment without pip, and maybe with links to another interpreter.
# PYTHON may be one of these links, if the environment is active.
$(BIN)/pip:
	$(require_python)
	python=$$("$(PYTHON)" -c 'import os, sys; print(os.path.realpath(sys.executable))') \
		&& if test -f "$(VENV)/pyvenv.cfg"; then \
			rm -rf "$(BIN)"/python "$(BIN)"/python3* "$(VENV)"/lib/python3*/site-packages/pip-*.dist-info; fi \
		&& "$$python" -m venv $(VENV)

# Built beside a stamp, so that an install that was cut short is done again. Wheels only: nothing is compiled.
$(VENV)/.ready: pyproject.toml constraints.txt $(BIN)/pip
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --only-binary :all: -c constraints.txt setuptools
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --only-binary :all: -c constraints.txt \
		--no-build-isolation $(PIP_OPTIONS) -e '.[dev,django,http,sql]'
	$(BIN)/python -m compileall -q -j 0 src
	@touch $@ $(VENV)/.ready-demo

# Only Octopii and the status page of `--keep-running`. The other targets add their packages to the same environment.
$(VENV)/.ready-demo: pyproject.toml constraints.txt
	@echo "Installing Octopii and its dependencies into $(VENV) ..."
	@$(MAKE) --silent --no-print-directory $(BIN)/pip
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --only-binary :all: -c constraints.txt \
		--no-compile setuptools
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --only-binary :all: -c constraints.txt \
		--no-build-isolation --no-compile -e '.[http]'
	@$(BIN)/python -m compileall -q -j 0 src
	@touch $@

# A browser driver, a fuzzer, the oldest and the newest SQLAlchemy 2.0, and an SQLite for old data, for `make integration`.
$(VENV)/.ready-integration: $(VENV)/.ready
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --only-binary :all: -c constraints.txt \
		--no-build-isolation --no-compile -e '.[dev,django,http,sql,integration]'
	set -e; for version in 2.0.40 2.0.59; do \
		$(BIN)/python -m pip install --quiet --disable-pip-version-check --only-binary :all: --no-deps --upgrade \
			--no-compile --target $(VENV)/sqlalchemy/$$version sqlalchemy==$$version; \
	done
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --only-binary :all: --no-deps --upgrade \
		--target $(VENV)/apsw/3.51 apsw==3.51.3.0
	@touch $@

# The peers that the benchmarks measure beside us. PySyncObj is the one package without a wheel: plain Python.
$(VENV)/.ready-bench: $(VENV)/.ready
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --only-binary :all: --no-binary pysyncobj \
		-c constraints.txt --no-build-isolation -e '.[dev,django,http,sql,bench]'
	@touch $@

# The generator of the documentation site.
$(VENV)/.ready-docs: $(VENV)/.ready
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --only-binary :all: -c constraints.txt \
		--no-build-isolation -e '.[dev,django,http,sql,docs]'
	@touch $@

$(VENV)/.ready-release: $(VENV)/.ready
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --only-binary :all: -c constraints.txt \
		build setuptools twine
	@touch $@

demo: $(VENV)/.ready-demo
	@$(BIN)/octopii demo $(ARGS)

# The tests of `make test`. The slow ones run too for a path in ARGS, and with other Pythons or the newest packages.
WITH_SLOW := not heavy and not integration
MARKS     := $(WITH_SLOW)$(if $(findstring tests/,$(ARGS)),, and not slow)
# More workers than processors, because tests with real nodes wait much. Each worker collects all files that it may need.
run_suite := -m pytest -n 3 --dist worksteal -m '$(MARKS)' $(seed_option) \
	--ignore=tests/integration --deselect tests/checks/test_tidy.py::test_the_tree_is_tidy

test: $(VENV)/.ready
	$(BIN)/python $(run_suite) $(ARGS)

# These tests hardly wait, so further workers would only repeat the collection.
test-quick: $(VENV)/.ready
	$(BIN)/python $(run_suite) -n 2 --no-nodes $(QUICK) $(ARGS)

# Each interpreter has an environment of its own, .venv/python3.N.
test-all:
	@test -n "$(strip $(PYTHONS))" || { echo "make: found no Python $(VERSIONS): install it, or set PYTHONS" >&2; exit 1; }
	@set -e; for python in $(PYTHONS); do \
		version=$$("$$python" -c 'import sys; print("python%d.%d" % sys.version_info[:2])'); \
		echo "== $$version: $$python"; \
		$(MAKE) --no-print-directory test VENV=.venv/$$version PYTHON="$$python" PIP_OPTIONS=--no-compile \
			MARKS='$(WITH_SLOW)'; \
	done

# This and `make test-floors` include the tests marked `integration`: `make integration` has only one environment.
# That one's Python is left out here, unless there is no other.
test-pythons:
	@$(MAKE) --no-print-directory test-all PYTHONS="$(or $(filter-out %$(notdir $(PYTHON)),$(PYTHONS)),$(PYTHONS))" \
		ARGS="-m 'not heavy' $(PORTABLE) $(NOT_PORTABLE:%=--deselect %) $(ARGS)"

# Django 6, which has `django.tasks`, needs Python 3.12 or newer. The other commands run these tests with Django 5.2.
DJANGO_PYTHON ?= $(firstword $(foreach version,$(filter-out 3.11,$(VERSIONS)),$(call find_python,$(version))))
DJANGO_MARKS ?= not heavy

test-django:
	@test -n "$(DJANGO_PYTHON)" || { echo "make: Django 6 needs Python 3.12 or newer: set DJANGO_PYTHON" >&2; exit 1; }
	@$(MAKE) --no-print-directory test-all PYTHONS="$(DJANGO_PYTHON)" \
		ARGS="$(checks_options) -m '$(DJANGO_MARKS)' tests/django $(ARGS)"

# Few systems have every supported Python, and conda-forge does.
pythons:
	@set -e; for version in $(foreach version,$(VERSIONS),$(if $(call find_python,$(version)),,$(version))); do \
		if command -v micromamba >/dev/null; then \
			micromamba create --quiet --yes --prefix "$(CONDA)/python$$version" \
				--override-channels --channel conda-forge "python=$$version"; \
		else \
			echo "make: Python $$version is missing: install it, or install micromamba" >&2; exit 1; \
		fi; \
	done

# Without micromamba, this takes the newest Python that the host has. The inner make looks for it, after the install.
test-newest-python:
	@$(MAKE) --no-print-directory pythons VERSIONS=$(lastword $(VERSIONS)) || ! command -v micromamba >/dev/null
	@$(MAKE) --no-print-directory test-all PYTHONS='$$(lastword $$(PYTHON) $$(FOUND_PYTHONS))' \
		ARGS="$(checks_options) -n 2 -m 'not heavy' -k 'not gevent' $(FRAGILE) $(ARGS)"

test-last-release: $(VENV)/.ready-integration
	$(BIN)/python -m tests.releases.last_release $(ARGS)

# An environment with the minimum versions of pyproject.toml. It compiles only the modules that the tests import.
FLOORS := $(VENV)/floors
FLOORS_MARKS ?= not heavy
install_floors := $(BIN)/python -m pip --python $(FLOORS)/bin/python install --quiet --disable-pip-version-check \
	--only-binary :all: --no-compile -c $(FLOORS)/constraints.txt

$(FLOORS)/.ready: $(VENV)/.ready tests/checks/floors.py
	$(BIN)/python -m venv --clear --without-pip $(FLOORS)
	$(BIN)/python -m tests.checks.floors > $(FLOORS)/constraints.txt
	$(install_floors) setuptools
	$(install_floors) --no-build-isolation -e '.[django,http,otel,sql]' hypothesis opentelemetry-sdk pytest \
		pytest-randomly pytest-timeout pytest-xdist pyyaml
	@touch $@

# The oldest Typer imports names that today's Click deprecates.
test-floors: $(FLOORS)/.ready
	$(FLOORS)/bin/python -m pytest -n 3 --dist worksteal $(seed_option) $(checks_options) \
		-m '$(FLOORS_MARKS)' -W "ignore:'click.:DeprecationWarning" $(DEPENDENT) $(ARGS)

# An environment with the newest Python that is there, and the newest version of every package, as users get them.
# Each run resolves them again. VERSIONS=3.11 chooses another Python.
NEWEST := $(VENV)/newest
# The slower tests of these files use the dependencies in ways that `make test` does not. ARGS leaves them out.
SLOW_DEPENDENT := tests/manual/test_docs.py tests/manual/test_examples.py tests/node/test_tls.py

test-newest:
	"$(lastword $(PYTHON) $(FOUND_PYTHONS))" -m venv --clear $(NEWEST)
	$(NEWEST)/bin/python -m pip install --quiet --disable-pip-version-check --only-binary :all: -e '.[dev,django,http,sql]'
	$(NEWEST)/bin/python -m pip list --disable-pip-version-check --format freeze
	$(NEWEST)/bin/python $(run_suite) -m '$(WITH_SLOW)' $(ARGS)
	$(if $(ARGS),,$(NEWEST)/bin/python $(run_suite) -m 'integration and not heavy' $(SLOW_DEPENDENT))

check: $(VENV)/.ready
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/lint-imports --no-cache --no-logo
	$(BIN)/mypy --platform linux
	$(BIN)/mypy --platform darwin --cache-dir .mypy_cache/darwin
	$(BIN)/python -m pytest -q -p no:randomly tests/checks/test_tidy.py tests/package/test_exports.py \
		tests/package/test_interpreter.py::test_no_other_module_uses_internal_attributes

programs: $(VENV)/.ready
	$(BIN)/python -m tests.integration.software $(PROGRAMS)

# Most integration tests wait, and the slow tests use the processors meanwhile.
# Those with the same `xdist_group` run one after another, on one worker.
integration: $(VENV)/.ready-integration programs
	$(BIN)/python -m pytest --dist loadgroup -m '(integration or slow) and not heavy' $(seed_option) \
		$(if $(filter gate,$(PART)),-n 4 --timeout=240,-n 3 --timeout=900) $(checks_options) $(ARGS)

format: $(VENV)/.ready
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

# A warning fails the build, and so does a link between pages that leads nowhere. The site is in build/docs.
docs: $(VENV)/.ready-docs
	$(BIN)/python -m sphinx --quiet --fresh-env --fail-on-warning --builder html docs build/docs $(ARGS)

# Each interpreter installs the wheel outside the checkout, and runs the README there. The first one does the same with
# the git URL of HEAD. The dependencies are not pinned here: users get the newest ones.
dist: $(VENV)/.ready-release
	rm -rf dist
	$(BIN)/python -m build --no-isolation
	$(BIN)/python -m twine check --strict dist/*
	$(BIN)/python -m tests.checks.installed_wheel $(PYTHONS)

bench: $(VENV)/.ready-bench
	$(BIN)/python -m bench $(ARGS)

sim: $(VENV)/.ready
	$(BIN)/octopii sim --profile all --seeds 1000 --jobs 2 $(ARGS)

heavy: $(VENV)/.ready-integration $(if $(PART),programs)
	HYPOTHESIS_PROFILE=explore $(BIN)/python -m pytest -n 2 --dist worksteal -m 'heavy or hypothesis' $(seed_option) \
		--timeout=7200 -o tmp_path_retention_policy=failed $(checks_options) $(ARGS)
	$(if $(ARGS)$(PART),,$(MAKE) --no-print-directory test-django DJANGO_MARKS=heavy)

# Other people's applications have an environment of their own. ARGS names some of them.
APPLICATIONS := $(VENV)/applications

$(APPLICATIONS)/.ready: pyproject.toml constraints.txt tests/applications/requirements.txt
	"$(PYTHON)" -m venv --clear $(APPLICATIONS)
	$(APPLICATIONS)/bin/python -m pip install --quiet --disable-pip-version-check --only-binary :all: -c constraints.txt \
		-r tests/applications/requirements.txt -e '.[django]'
	@touch $@

applications: $(APPLICATIONS)/.ready
	$(APPLICATIONS)/bin/python -m tests.applications $(ARGS)

chaos: $(VENV)/.ready
	$(BIN)/python -m tests.chaos $(ARGS)

mutants: $(VENV)/.ready
	$(BIN)/python -m tests.mutants $(ARGS)

clean:
	rm -rf .venv build dist .pytest_cache .mypy_cache .ruff_cache .hypothesis bench/peers/*/target
