# demo | test | test-processes | test-long | test-libraries | check | bench | fmt | clean. The first use makes .venv; later ones need no network.

PYTHON ?= python3
VENV ?= .venv
BIN := $(VENV)/bin
READY := $(VENV)/.stamp
SOURCES := src tests $(wildcard examples) $(wildcard benchmarks)
PAGES := docs $(wildcard README.md)

.PHONY: demo test test-processes test-long test-libraries test-ray check lint types arrows doctests fmt clean
.PHONY: bench bench-ray

demo: $(READY)
	$(BIN)/coterie demo

test: $(READY)
	$(BIN)/python -m pytest tests -q -n 2 --dist worksteal -m "not processes" --ignore tests/libraries

# Real agents, links and deaths: one test at a time, since some of them judge by silence.
test-processes: $(READY)
	$(BIN)/python -m pytest tests -q -m "processes and not long" --ignore tests/libraries --durations=20

# Deaths under strategies that virtual time plays too, in `make test`: CI has no time for them.
test-long: $(READY)
	$(BIN)/python -m pytest tests -q -m long --ignore tests/libraries --durations=5

# Models of other libraries, in an environment of its own: .ci/libraries.
LIBRARIES ?= .venv-libraries
test-libraries:
	test -x $(LIBRARIES)/bin/python || $(PYTHON) -m venv $(LIBRARIES)
	$(LIBRARIES)/bin/python -m pip install --quiet -c constraints.txt setuptools
	$(LIBRARIES)/bin/python -m pip install --quiet -c constraints.txt -c constraints-libraries.txt --no-build-isolation -e ".[dev,libraries,track]" ipykernel nbclient
	KERAS_BACKEND=torch HF_HUB_OFFLINE=1 $(LIBRARIES)/bin/python -m pytest tests/libraries -q -rs

# With Ray, in an environment of its own; its tests skip without it. SPARK=pyspark brings Spark along, half a GB; it needs Java.
RAY_VENV ?= .venv-ray
test-ray: $(RAY_VENV)/.stamp
	$(if $(SPARK),$(RAY_VENV)/bin/python -m pip install --quiet -c constraints.txt $(SPARK))
	$(RAY_VENV)/bin/python -m pytest tests/faults/test_ray.py tests/e2e/test_ray.py tests/e2e/test_spark.py -q -rs --durations=5

# Flower pins other versions of the web server and of Ray, so only torch's pin holds there.
FLOWER_VENV ?= .venv-flower
.PHONY: test-flower bench-flower
test-flower: $(FLOWER_VENV)/.stamp
	$(FLOWER_VENV)/bin/python -m pytest tests/test_flower.py -q
bench-flower: $(FLOWER_VENV)/.stamp
	$(FLOWER_VENV)/bin/python -m benchmarks.federated.flower $(ARGS)
$(FLOWER_VENV)/.stamp: pyproject.toml constraints.txt
	$(PYTHON) -m venv $(FLOWER_VENV)
	$(FLOWER_VENV)/bin/python -m pip install --quiet $$(grep '^torch==' constraints.txt) "flwr[simulation]==1.42.0" pytest hypothesis -e ".[demo,flower]"
	touch $@

# The image, compose.yaml and generated pods, run with podman; docs/guides/containers.md says what that needs.
.PHONY: test-containers
test-containers: export PATH := $(abspath $(BIN)):$(PATH)
test-containers: export CONTAINERS_CONF := $(CURDIR)/tests/containers/containers.conf
test-containers: $(READY)
	$(BIN)/python -m pip install --quiet -c constraints.txt podman-compose==1.6.0
	sh tests/containers/build_image.sh
	COTERIE_IMAGE=localhost/coterie-test $(BIN)/python -m pytest tests/containers -q -rP

check: lint types arrows doctests

lint: $(READY)
	$(BIN)/ruff format --check $(SOURCES)
	$(BIN)/ruff check $(SOURCES)

types: $(READY)
	$(BIN)/mypy

arrows: $(READY)
	$(BIN)/lint-imports --no-logo

doctests: $(READY)
	$(BIN)/python -m pytest -q --doctest-modules --doctest-glob="*.md" src $(PAGES)

# Run one of the benchmarks in benchmarks/README.md, as in `make bench B=sync.codecs`.
bench: $(READY)
	$(BIN)/python -m benchmarks.$(or $(B),bench_overhead) $(ARGS)

# Ray and Flower need their own environments.
bench-ray: $(RAY_VENV)/.stamp
	$(RAY_VENV)/bin/python -m benchmarks.faults.ray_nodes $(ARGS)

fmt: $(READY)
	$(BIN)/ruff check --fix $(SOURCES)
	$(BIN)/ruff format $(SOURCES)

clean:
	rm -rf $(VENV) $(LIBRARIES) $(RAY_VENV) $(FLOWER_VENV) build dist src/*.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	find src tests -name __pycache__ -type d -prune -exec rm -rf {} +

# The build tool comes first and pinned, so that an environment once made can be refreshed offline.
# Compiling uses all cores, which pip does not, and includes our sources; some files of torch are for newer Pythons.
$(READY): pyproject.toml constraints.txt
	$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11) and "expected Python 3.11 or newer, found %d.%d: set PYTHON=" % sys.version_info[:2])'
	test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	$(BIN)/python -m pip install --quiet -c constraints.txt setuptools
	$(BIN)/python -m pip install --quiet -c constraints.txt --no-build-isolation --no-compile -e ".[dev]"
	$(BIN)/python -m compileall -qq -j 0 -x '/tests/' src $(VENV)/lib || true
	touch $@

$(RAY_VENV)/.stamp: pyproject.toml constraints.txt
	test -x $(RAY_VENV)/bin/python || $(PYTHON) -m venv $(RAY_VENV)
	$(RAY_VENV)/bin/python -m pip install --quiet -c constraints.txt setuptools
	$(RAY_VENV)/bin/python -m pip install --quiet -c constraints.txt --no-build-isolation -e ".[dev,ray]"
	touch $@
