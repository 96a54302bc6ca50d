# The same commands run here and in CI. The first one sets up .venv. Only `make fix` changes files.

# An existing .venv keeps its interpreter. To change it, run `make clean` first.
PYTHON  ?= $(firstword $(wildcard .venv/bin/python) python3)
# More workers than cores, because many tests wait for other processes.
WORKERS ?= 4
# The quick tests hardly wait, and each worker first collects all tests.
QUICK_WORKERS ?= 2
VENV    := .venv
BIN     := $(VENV)/bin
STAMP   := $(VENV)/.set-up
DEMO    := $(VENV)/.demo
INSTALL := $(BIN)/python -m pip install --disable-pip-version-check --no-compile
PYTEST  := $(BIN)/python -m pytest -q
PATHS   := $(wildcard src tests examples benchmarks tools) hatch_build.py

# The tests start about a thousand processes, which should not each compile their modules.
unexport PYTHONDONTWRITEBYTECODE

# On macOS, the default temporary directory is too long for the path of a Unix socket, which some tests bind directly.
# Its shells also allow only 256 open files.
ifeq ($(shell uname -s),Darwin)
export TMPDIR := /tmp
PYTEST := ulimit -S -n 4096; $(PYTEST)
endif

help:
	@awk -F ':.*## ' '/^### / { print "\n" substr($$0, 5) } /^[a-z-]+:.*## / { printf "  make %-11s%s\n", $$1, $$2 }' Makefile
	@echo; echo 'Pass arguments with ARGS, as in: make test ARGS="-k map". CONTRIBUTING.md lists further checks.'

### Every day

run: $(DEMO)  ## Start three servers, kill them, and count what was lost
	@$(BIN)/copycat demo

test: $(STAMP)  ## Run the quick tests
	@$(PYTEST) --numprocesses $(QUICK_WORKERS) --dist loadfile --no-loadscope-reorder -m 'not (slow or long)' $(ARGS)

check: lint types contracts  ## Run the linter, the type checker and the import contracts

fix: $(STAMP)  ## Format the code, and update the generated files
	@$(BIN)/ruff check --fix $(PATHS); $(BIN)/ruff format $(PATHS)
	@for tool in generate.paper_table generate.blocking site.settings site.commands site.interface; do \
	    $(BIN)/python -m tools.$$tool || exit; done

docs: $(VENV)/.docs  ## Build the manual in dist/manual/site
	@$(BIN)/python -m tools.site.build

### Before a merge

test-long: $(STAMP)  ## Run CI's other tests: many seeds, real servers, old releases
	@$(PYTEST) --numprocesses $(WORKERS) --dist worksteal -m '(slow or long) and not nightly' $(ARGS)

# Some of these tests compute for a minute on an idle host, so the usual timeout would end them on a busy one.
nightly: $(STAMP)  ## Run what CI leaves out: more seeds, older clusters, new libraries, Wine
	@$(PYTEST) --numprocesses $(WORKERS) --dist worksteal --timeout 600 -m nightly $(ARGS)
	@$(BIN)/python -m tools.windows --quick
	@$(BIN)/python -m tools.versions --quick
	@$(BIN)/python -m tools.free_threaded --all $(THREADS_ARGS)

versions: $(STAMP)  ## Run the tests with the oldest and the newest dependencies
	@$(BIN)/python -m tools.versions $(ARGS)

threads: $(STAMP)  ## Run the tests of threads on free-threaded Python
	@$(BIN)/python -m tools.free_threaded $(ARGS)

windows: $(STAMP)  ## Run the tests on Windows Python, under Wine
	@$(BIN)/python -m tools.windows $(ARGS)

# Tracing is slow, and some tests measure time or memory or set their own tracer, so a failed test stops nothing here.
# An exception from a signal handler can also deadlock the tracer.
coverage: $(STAMP)  ## Report the branch coverage of the quick and long tests, with their subprocesses
	@rm -rf build/coverage
	-@$(BIN)/coverage run -m pytest -q --numprocesses $(WORKERS) --dist worksteal -m 'not nightly' $(ARGS)
	@$(BIN)/coverage combine --quiet && $(BIN)/coverage report

bench: $(STAMP)  ## Measure latency and throughput
	@$(BIN)/python -m benchmarks $(ARGS)

clean:  ## Remove .venv and all caches
	@rm -rf $(VENV) .set-up.log build dist .*_cache .hypothesis .fuzz .search htmlcov
	@find $(PATHS) -name __pycache__ -type d -prune -exec rm -rf {} +

# The targets below are used less often. CONTRIBUTING.md describes them.

lint: $(STAMP)
	@$(BIN)/ruff check --quiet $(PATHS)
	@$(BIN)/ruff format --check --quiet $(PATHS) || { echo 'These files need formatting: run make fix'; \
	    $(BIN)/ruff format --check $(PATHS); }

types: $(STAMP)
	@$(BIN)/mypy
	@$(BIN)/mypy --platform win32 --follow-imports silent --cache-dir .mypy_cache/windows src/copycat/util/system/windows*.py

contracts: $(STAMP)
	@$(BIN)/lint-imports --no-logo --no-cache

arm search soak: $(STAMP)
	@$(BIN)/python -m tools.$@ $(ARGS)

canaries: $(STAMP)
	@$(BIN)/python -m tests.canaries $(ARGS)

mutants: $(VENV)/.mutation
	@$(BIN)/python -m tools.mutation.mutants $(ARGS)

fuzz: $(VENV)/.fuzzing
	@$(BIN)/python -m tests.fuzz.guided $(ARGS)

judges: $(VENV)/.judges
	@$(BIN)/python -m pytest tests/etcd/test_judges.py tests/plugins/test_judges.py $(ARGS)

calls: $(STAMP)
	@$(BIN)/python -m pytest -q tests/process/test_crash_at_calls.py tests/process/shared/test_short_of.py --every-call $(ARGS)

release: check
	@$(BIN)/python -m tools.release.build $(ARGS)

$(VENV)/.docs: requirements-docs.lock $(STAMP)
	@$(INSTALL) --quiet -r requirements-docs.lock && touch $@

# Each of these extras has dozens of packages that nothing else needs. Some have no wheel, so pip must isolate builds.
$(addprefix $(VENV)/., mutation fuzzing judges): $(VENV)/.%: $(STAMP)
	@$(INSTALL) --quiet -e '.[$*]' && touch $@

# Creates .venv, and runs the commands in INSTALL_STEPS. Their log is printed only after a failure.
define set-up
@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 15))' 2>/dev/null || { \
    echo "Copycat needs Python 3.15 or later; '$(PYTHON)' is: $$($(PYTHON) --version 2>&1)." >&2; \
    echo "Name another with: make PYTHON=python3.15 $(MAKECMDGOALS)" >&2; exit 1; }
@printf ' setting up .venv (first time only) ............ '
@{ { $(BIN)/python -c 'import pip' || $(PYTHON) -m venv $(VENV); } && $(INSTALL_STEPS); } \
    > .set-up.log 2>&1 || { echo failed; cat .set-up.log >&2; exit 1; }
@mv .set-up.log $(VENV)/set-up.log && touch $(DEMO) $@ && echo done
endef

# The demo needs only msgspec, and rich for its live display.
$(DEMO): INSTALL_STEPS = $(INSTALL) --prefer-binary -e '.[cli]'
$(DEMO): pyproject.toml
	$(set-up)

$(STAMP): INSTALL_STEPS = $(INSTALL) -r requirements-dev.lock \
    && $(INSTALL) --no-deps --no-build-isolation -e .
$(STAMP): requirements-dev.lock pyproject.toml
	$(set-up)

.PHONY: help run test check fix docs test-long nightly versions threads windows coverage bench clean
.PHONY: lint types contracts arm search soak canaries mutants fuzz judges calls release
