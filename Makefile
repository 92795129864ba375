# Every target sets up its own .venv first; a fresh clone needs only make and Python 3.11 or newer.
#   make test       each feature on SQLite, and the core tests on the servers, too; under three minutes
#   make test-all   everything on every database, and real workers that are killed
#   make test-mysql   everything but the slowest on MySQL
#   make test-citus   the core tests on the cluster in ROWLOCK_TEST_CITUS_URL
#   make test-clusters  fail-overs of Patroni, Galera and MySQL group replication; needs micromamba
#   make test-matrix  the oldest and newest Python, PostgreSQL, MySQL and dependencies; needs micromamba
#   make test-django  the newest Django, and Django's own task tests; needs micromamba
#   WORKERS=4       how many processes share the tests, a file each; 0 is one, for a debugger
#   make check      formatting, lint, types, layers       make fmt        formats the code
#   make lock       updates requirements-dev.txt, the lock file; ARGS=--upgrade takes the newest versions
#   make demo       two workers, one of which is killed; INPUT=path names a folder of Markdown
#   make mutants    mutation tests: removes each ownership check in a copy, and shows which test fails
#                   ARGS=--chaos plants bugs instead, and shows which rule of `make chaos` finds each
#   make chaos      a mixed workload under random faults, and a checker; SEED=1 DURATION=60 TARGET=postgresql or URL=…
#   make docs       the documentation as a site, in site/      make screenshots   the dashboard's pictures; needs Chromium
#   make bench      compares with other libraries         ARGS="…" is passed to pytest, the demo or the bench

VENV := .venv
BIN := $(VENV)/bin
WORKERS ?= 3
PYTEST = $(BIN)/python -m pytest -n $(WORKERS) --dist loadfile
STAMP := $(VENV)/.installed
# Container images often disable bytecode files. Then every process that a test starts recompiles Rowlock.
export PYTHONDONTWRITEBYTECODE :=

.PHONY: help venv lock test test-rest test-kill test-lowest test-django test-mysql test-matrix test-all check check-format check-lint check-types check-layers fmt mutants demo docs screenshots bench clean
.DEFAULT_GOAL := help

help:
	@sed -n 's/^#   //p' Makefile

venv: $(STAMP)

$(STAMP): pyproject.toml requirements-dev.txt .ci/venv
	@bash .ci/venv $(VENV)
	@touch $@

lock:
	$(BIN)/uv pip compile --quiet pyproject.toml --extra dev --extra dev-compiled --universal --python-version 3.11 \
		--no-annotate --custom-compile-command "make lock" --output-file requirements-dev.txt $(ARGS)

test: $(STAMP)
	$(PYTEST) -m "not slow and not rest" --ignore tests/kill --ignore tests/races --ignore tests/plans $(ARGS)

# CI also runs these: the remaining tests except the slowest, in two parts, and `core` with the lowest allowed dependencies.
test-rest: WORKERS = 4
test-rest: $(STAMP)
	$(PYTEST) -m "rest and not slow and not mysql_twin" --ignore tests/kill $(ARGS)

test-kill: $(STAMP)
	$(PYTEST) -m "not slow and not mysql_twin" tests/kill $(ARGS)

test-lowest: $(STAMP)
	LEGS=lowest WORKERS=$(WORKERS) .ci/matrix -m "core and not slow" $(ARGS)

test-django: $(STAMP)
	WORKERS=$(WORKERS) .ci/django $(ARGS)

test-mysql: $(STAMP)
	CI=true $(PYTEST) -m "mysql and not slow" $(ARGS)

.PHONY: test-citus test-citus-statements
test-citus: $(STAMP)
	$(PYTEST) --citus=cluster -m "core and postgresql and not slow" $(ARGS)

test-citus-statements: $(STAMP)
	$(PYTEST) --citus=statements -m "core and postgresql" tests/contract tests/races $(ARGS)

test-matrix: $(STAMP)
	LEGS="$(LEGS)" WORKERS=$(WORKERS) .ci/matrix $(ARGS)

test-all: $(STAMP)
	$(PYTEST) $(ARGS)

check: check-format check-lint check-types check-layers

check-format: $(STAMP)
	$(BIN)/ruff format --check .

check-lint: $(STAMP)
	$(BIN)/ruff check .

check-types: $(STAMP)
	$(BIN)/pyright

check-layers: $(STAMP)
	$(BIN)/lint-imports --no-cache

fmt: $(STAMP)
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

mutants: $(STAMP)
	@PYTHONPATH=tests $(BIN)/python -m mutants $(ARGS)

.PHONY: chaos
# The URL goes through the environment, so that the shell leaves a password alone. Variables with these common names
# count only on make's command line.
given = $(if $(filter command line,$(origin $(1))),$(2)$(value $(1)))
chaos: export ROWLOCK_CHAOS_URL ?= $(call given,URL)
chaos: $(STAMP)
	@PYTHONPATH=tests $(BIN)/python -m chaos $(call given,TARGET,--target=) $(call given,SEED,--seed=) \
		$(call given,DURATION,--duration=) $(call given,JOBS,--jobs=) $(call given,FAULTS,--faults=) $(ARGS)

.PHONY: test-clusters
CLUSTERS := patroni galera group-replication
# The three kinds of fault take turns, so at least five of eight replace the primary.
test-clusters: $(STAMP)
	@failed=; for cluster in $(CLUSTERS); do \
		$(MAKE) chaos TARGET=$$cluster JOBS=10000 FAULTS=40 ARGS="--target-faults=8 --rate=100 $(ARGS)" || failed="$$failed $$cluster"; \
	done; test -z "$$failed" || { echo "Failed:$$failed"; exit 1; }

demo: $(STAMP)
	@$(BIN)/python -m rowlock demo $(if $(INPUT),--input "$(INPUT)",--input README.md --input docs) --output demo-out $(ARGS)

docs: $(STAMP)
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check zensical==0.1.6 mkdocstrings-python==2.0.11
	PATH="$(abspath $(BIN)):$$PATH" $(BIN)/zensical build --clean --strict

screenshots: $(STAMP)
	@PYTHONPATH=tests $(BIN)/python -m support.shop $(ARGS)

bench: $(STAMP)
	$(BIN)/python -m bench $(ARGS)

clean:
	rm -rf $(VENV) site .cache .pytest_cache .ruff_cache .hypothesis .import_linter_cache
