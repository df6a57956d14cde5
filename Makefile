# The first target that needs it creates .venv. Later calls work offline.
#   demo    train on three unequal agents, one of which is killed
#   test    the unit tests
#   check   format, lint, types, import order, doctests and the manual
#   ci      every check that a change must pass
# noxfile.py has the other test suites, which CONTRIBUTING.md describes.

# The pins are for this version. Another Python gets the newest libraries that it can install.
PINNED := $(shell cat .python-version)
PYTHON ?= $(shell python$(PINNED) -c '' 2>/dev/null && echo python$(PINNED) || echo python3)
PINS = $$($(BIN)/python -V | grep -qF ' $(PINNED).' && echo -c constraints.txt)
VENV ?= .venv
BIN := $(VENV)/bin
NOX := $(BIN)/python -m nox
READY := $(VENV)/.stamp
SOURCES := src tests docs/conf.py docs/generate.py noxfile.py $(wildcard examples) $(wildcard benchmarks)
PAGES := docs $(wildcard README.md)
# Without cached bytecode, each target compiles all tests again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: demo setup test ci libraries small-model check docs lint types arrows doctests
.PHONY: bench bench-headline bench-simulators wheel fmt clean

demo: $(READY)
	$(BIN)/coterie demo

setup: $(READY)

test: $(READY)
	$(NOX) -s unit

ci:
	PYTHON=$(PYTHON) .ci/run

# An environment with the optional libraries, in .nox/libraries.
libraries: $(READY)
	$(NOX) --install-only -s libraries

# The slow tests of the GPU need this model in the cache, because the tests download nothing.
small-model: libraries
	.nox/libraries/bin/hf download $$(.nox/libraries/bin/python -c \
		'from coterie.launch.self_test.setup import SMALL_MODEL; print(SMALL_MODEL)') \
		--include '*.json' --include '*.txt' --include model.safetensors

check: lint types arrows doctests docs

# The manual as a site in build/docs. Warnings and broken links are errors.
docs: $(READY)
	$(BIN)/python docs/generate.py
	$(BIN)/sphinx-build --quiet --fresh-env --fail-on-warning --keep-going docs build/docs

lint: $(READY)
	$(BIN)/ruff format --check $(SOURCES)
	$(BIN)/ruff check $(SOURCES)

types: $(READY)
	$(BIN)/mypy

arrows: $(READY)
	$(BIN)/lint-imports --no-logo

doctests: $(READY)
	$(BIN)/python -m pytest -q --doctest-modules --doctest-glob="*.md" src $(PAGES)

# Run one of the benchmarks in benchmarks/README.md, as in `make bench B=training.unequal`.
bench: $(READY)
	$(BIN)/python -m benchmarks.$(or $(B),bench_overhead) $(ARGS)

# The headline figures and their chart. This needs root and the data in benchmarks/README.md.
bench-headline: $(READY)
	$(NOX) --install-only -s libraries torchft
	.nox/libraries/bin/python -m benchmarks.headline --peers-python $(CURDIR)/.nox/torchft/bin/python $(ARGS)

bench-simulators: $(READY)
	$(NOX) --install-only -s simulators
	.nox/simulators/bin/python -m benchmarks.reinforcement.defaults $(ARGS)

# A clone has none of the untracked files that would otherwise enter the wheel.
wheel: $(READY)
	rm -rf build/release && git clone --quiet . build/release
	$(BIN)/python -m pip wheel --quiet --no-deps --no-build-isolation --wheel-dir dist build/release

fmt: $(READY)
	$(BIN)/ruff check --fix $(SOURCES)
	$(BIN)/ruff format $(SOURCES)

clean:
	rm -rf $(VENV) .venv-* .nox build dist src/*.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	find src tests -name __pycache__ -type d -prune -exec rm -rf {} +

# A pinned setuptools is installed first, so that the environment can be refreshed offline.
# compileall uses all cores, unlike pip. Some packages include files that do not compile.
$(READY): pyproject.toml constraints.txt
	$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 14) and "Coterie needs Python 3.14 or newer, not %d.%d. Choose one with PYTHON=." % sys.version_info[:2])'
	test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	$(BIN)/python -m pip install --quiet $(PINS) setuptools
	$(BIN)/python -m pip install --quiet $(PINS) --no-build-isolation --no-compile -e ".[dev]"
	$(BIN)/python -m compileall -qq -j 0 -x '/tests/' src $(VENV)/lib || true
	touch $@
