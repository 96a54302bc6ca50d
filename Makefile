# The one door: the same commands here and in CI. Checks never change files; `make fix` does.
#
#   make run      first use sets up .venv, then the demo: three servers, kill -9, nothing lost
#   make test     lint, types, import contracts, then the tests
#   make help     the rest

PYTHON ?= python3
VENV   := .venv
BIN    := $(VENV)/bin
STAMP  := $(VENV)/.set-up
LOG    := $(VENV)/set-up.log
INSTALL := $(BIN)/python -m pip install --disable-pip-version-check --no-compile
PATHS  := $(wildcard src tests examples benchmarks tools) hatch_build.py
FRONT  := tests/process tests/cli tests/chaos tests/test_docs.py \
    $(addprefix tests/testing/simulator/test_,links.py nemesis.py schedules.py)
RANDOM := tests/testing tests/canaries
CORE   := tests/raft/core tests/resource tests/shared tests/releases tests/benchmarks tests/io
HALF   := $(wildcard tests/testing/simulator/test_[a-k]*.py)
SERVER := tests/raft/server tests/raft/offline $(HALF)
JUDGES := tests/etcd/test_judges.py tests/frameworks/test_judges.py
HEART  := src/copycat/raft/core/*,src/copycat/raft/machine/*,src/copycat/io/storage/*

unexport PYTHONDONTWRITEBYTECODE  # processes are started a thousand times: what they import is compiled once

.DEFAULT_GOAL := help
.PHONY: help run test test-long lint types contracts pytest parts coverage heart mutants canaries fuzz judges docs release fix bench simulate \
    chaos soak calls search versions clean

help:
	@echo 'make run         the demo (sets up .venv on first use)'
	@echo 'make test        lint, types, contracts, tests  make test-long   the tests that take long, after these'
	@echo 'make lint        ruff: rules and format      make types      mypy, strict'
	@echo 'make contracts   which package imports which   make pytest     tests alone (ARGS="-k map")'
	@echo 'make coverage    tests with branch coverage  make fix        ruff changes files; writes what is generated'
	@echo 'make bench       measures this machine       make clean      remove .venv and caches'
	@echo 'make simulate    clusters under faults, in virtual time (SEED=7: that one again; ARGS="--seeds 2000")'
	@echo 'make search      every mishap at every step, then every second one (ARGS="core --mishaps 2"; ARGS="--help")'
	@echo 'make canaries    mistakes made on purpose: does the simulator find each? (ARGS="--only vote"; some minutes)'
	@echo 'make chaos       real servers and clients, under faults from outside (ARGS="--seconds 60")'
	@echo 'make soak        an hour on real servers with everything on at once (ARGS="--seconds 60 --scale 0.1")'
	@echo 'make heart       core, machine and storage:  make mutants    would their tests notice a mistake?'
	@echo '                 95 % of their branches                      (ARGS="--help")'
	@echo 'make fuzz        what reads bytes from outside, with atheris (ARGS="--seconds 3600 --only segment")'
	@echo 'make judges      tests of other projects, on Copycat: tooz, Patroni, Celery, kombu, limits, Django'
	@echo 'make versions    the tests on each Python that is here, with the oldest and newest dependencies (ARGS=--quick)'
	@echo 'make docs        the manual as a site, in dist/manual/site; strict about its links'
	@echo 'make release     wheel, source archive and notes in dist/, installed and tried; publishes nothing'

run: $(STAMP)
	@$(BIN)/copycat demo

test: $(STAMP)
	@$(MAKE) --no-print-directory lint
	@$(MAKE) --no-print-directory types contracts > $(VENV)/types.log 2>&1 & types=$$!; \
	    $(MAKE) --no-print-directory parts; tests=$$?; \
	    wait $$types; types=$$?; cat $(VENV)/types.log; exit $$((tests | types))

# Sweeps, many seeds, real servers under load: what finds something only now and then.
test-long: $(STAMP)
	@$(MAKE) --no-print-directory parts WHICH=long

lint: $(STAMP)
	@$(BIN)/ruff check --quiet $(PATHS)
	@$(BIN)/ruff format --check --quiet $(PATHS) || \
	    { $(BIN)/ruff format --check $(PATHS); echo 'format: run make fix'; exit 1; }

types: $(STAMP)
	@$(BIN)/mypy

contracts: $(STAMP)
	@$(BIN)/lint-imports --no-logo --no-cache

pytest: $(STAMP)
	@$(BIN)/python -m pytest $(ARGS)

# In five parts at once, for most of them wait much, and of equal length. The one that uses several cores is shown.
parts: WHICH = not long
parts: $(STAMP)
	@$(BIN)/python -m compileall -q -j 0 -x /test_ src tests  # at once, for processes are started a thousand times
	@run() { name=$$1; shift; $(BIN)/python -m pytest -m '$(WHICH)' "$$@" $(ARGS) > $(VENV)/$$name.log 2>&1; }; \
	    run rest $(addprefix --ignore=,$(FRONT) $(RANDOM) $(CORE) $(SERVER) $(JUDGES)) & rest=$$!; \
	    run random $(RANDOM) $(addprefix --ignore=,$(HALF) $(FRONT)) & random=$$!; \
	    run core $(CORE) & core=$$!; \
	    run server $(SERVER) & server=$$!; \
	    $(BIN)/python -m pytest -m '$(WHICH)' $(FRONT) $(ARGS); front=$$?; \
	    wait $$rest; rest=$$?; wait $$random; random=$$?; wait $$core; core=$$?; wait $$server; server=$$?; \
	    cat $(VENV)/random.log $(VENV)/core.log $(VENV)/server.log $(VENV)/rest.log; \
	    exit $$((front | rest | random | core | server))

# Ten minutes for each Python; CI runs it with --quick. ARGS="--only 3.14 tests/io": these tests, on that one.
versions: $(STAMP)
	@$(BIN)/python -m tools.versions $(ARGS)

coverage: $(STAMP)
	@$(BIN)/coverage run -m pytest $(ARGS) && $(BIN)/coverage report

# The packages everything rests on, by what their own tests spell out: the random ones reach everything anyway.
heart: $(STAMP)
	@$(BIN)/coverage run -m pytest -q --ignore=tests/raft/core/test_random_faults.py \
	    tests/raft/core tests/raft/machine tests/io/storage tests/resource
	@$(BIN)/coverage report --include='$(HEART)' --fail-under=95

mutants: $(VENV)/.mutants
	@$(BIN)/python -m tools.mutation.mutants $(ARGS)

# Asked for by hand only: thirty packages that nothing else needs.
$(VENV)/.mutants: $(STAMP)
	@$(INSTALL) --quiet 'cosmic-ray>=8' && touch $@

fuzz: $(VENV)/.fuzz
	@$(BIN)/python -m tools.fuzz $(ARGS)

# Asked for by hand only: a compiled library of libFuzzer that nothing else needs.
$(VENV)/.fuzz: $(STAMP)
	@$(INSTALL) --quiet 'atheris>=3' && touch $@

judges: $(VENV)/.judges
	@$(BIN)/python -m pytest $(JUDGES) $(ARGS)

# Asked for by hand only: fifty packages that nothing else needs.
$(VENV)/.judges: $(STAMP)
	@$(INSTALL) --quiet -e '.[judges]' && touch $@

docs: $(VENV)/.docs
	@$(BIN)/python -m tools.site.build

# Asked for by hand and in CI: forty packages that nothing else needs.
$(VENV)/.docs: $(STAMP)
	@$(INSTALL) --quiet --no-build-isolation -e '.[docs]' && touch $@

# Builds, installs and tries what is committed. Publishes nothing: it says how a person does that.
release: $(STAMP)
	@$(MAKE) --no-print-directory lint types contracts
	@$(BIN)/python -m tools.release.build

fix: $(STAMP)
	@$(BIN)/ruff check --fix $(PATHS); $(BIN)/ruff format $(PATHS)
	@$(BIN)/python -m tools.generate.paper_table
	@$(BIN)/python -m tools.generate.blocking
	@$(BIN)/python -m tools.site.settings
	@$(BIN)/python -m tools.site.commands
	@$(BIN)/python -m tools.site.interface

# ARGS="--help" lists what can be measured; without ARGS puts and gets are, for some minutes.
bench: $(STAMP)
	@$(BIN)/python -m benchmarks $(ARGS)

# SEED=7 runs one seed again; without it ARGS says how many.
simulate: $(STAMP)
	@$(BIN)/copycat simulate $(if $(SEED),--seed $(SEED)) $(ARGS)

# What is done stands in .search, so that a long search can be continued.
search: $(STAMP)
	@$(BIN)/python -m tools.search $(ARGS)

# Each mistake is searched for three times, two at a time.
canaries: $(STAMP)
	@PYTHONPATH=src $(BIN)/python -m tools.canaries $(ARGS)

chaos: $(STAMP)
	@$(BIN)/copycat chaos $(ARGS)

# Before each release: an hour of load, and some minutes to fill and verify the cluster.
soak: $(STAMP)
	@$(BIN)/python -m tools.soak $(ARGS)

# Each system call fails in turn: of a server on its way to the disk, and of processes that share a directory. Half an
# hour; needs strace and libseccomp.
calls: $(STAMP)
	@$(BIN)/python -m pytest -q tests/process/test_crash_at_calls.py tests/process/test_short_of.py --every-call $(ARGS)

clean:
	@rm -rf $(VENV) .set-up.log build dist .mypy_cache .ruff_cache .pytest_cache .hypothesis .fuzz .search .import_linter_cache .coverage htmlcov
	@find src tests examples benchmarks tools -name __pycache__ -type d -prune -exec rm -rf {} + 2>/dev/null || true

# Remade when what it is made from changes. Set-up says one line; its log is printed only when it fails.
# An older pip needs three times the CPU. Modules are compiled when they are imported, of which most never are.
$(STAMP): requirements-dev.lock pyproject.toml
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null || { \
	    echo "Copycat needs Python 3.11 or later; '$(PYTHON)' is: $$($(PYTHON) --version 2>&1)." >&2; \
	    echo "Name another with: make PYTHON=python3.11 $(MAKECMDGOALS)" >&2; exit 1; }
	@printf ' setting up .venv (first time only) ............ '
	@{ $(PYTHON) -m venv $(VENV) \
	    && $(INSTALL) 'pip>=24.2' \
	    && $(INSTALL) -r requirements-dev.lock \
	    && $(INSTALL) --no-deps --no-build-isolation -e . ; } \
	    > .set-up.log 2>&1 || { echo failed; cat .set-up.log >&2; exit 1; }
	@mv .set-up.log $(LOG) && touch $@ && echo done
