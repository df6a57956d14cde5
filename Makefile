# The first target that needs it creates .venv. Later calls work offline.
#   demo              train on three unequal agents, one of which is killed
#   test              the quick tests
#   test-simulations  whole runs with failures, in virtual time
#   test-processes    tests with real processes, links and failures
#   test-libraries    tests with transformers, peft, Lightning and Keras
#   test-gpu          tests on an emulated GPU, which needs g++
#   check             formatting, types, imports, doctests and the manual
#   test-all          all of these, and the suites that CI leaves out

PYTHON ?= $(shell sh .ci/choose-python || echo python3)
WORKERS ?= 2
VENV ?= .venv
BIN := $(VENV)/bin
READY := $(VENV)/.stamp
SOURCES := src tests docs/conf.py docs/generate.py $(wildcard examples) $(wildcard benchmarks)
# Without cached bytecode, each target compiles all tests again.
unexport PYTHONDONTWRITEBYTECODE
export PYTEST_ADDOPTS := --durations=15 --durations-min=1 $(PYTEST_ADDOPTS)
PAGES := docs $(wildcard README.md)

.PHONY: demo test test-processes test-long test-libraries test-trackers test-ray test-all
.PHONY: test-gpu test-simulations libraries check lint types arrows doctests fmt clean
.PHONY: setup emulated-gpu bench bench-ray

demo: $(READY)
	$(BIN)/coterie demo

setup: $(READY)

test: $(READY)
	$(BIN)/python -m pytest tests -q -n $(WORKERS) --dist worksteal -m "not processes and not long" \
		--ignore tests/libraries --ignore tests/engines --ignore tests/clients --ignore tests/gpu

test-simulations: $(READY)
	$(BIN)/python -m pytest tests/engines -q -n $(WORKERS) --dist worksteal \
		-m "not processes and not long"

# These tests run one at a time, because some of them detect failures by silence.
test-processes: $(READY)
	$(BIN)/python -m pytest tests -q -m "processes and not long" --ignore tests/libraries \
		--ignore tests/clients --ignore tests/gpu

# Examples and failures with real processes, of features that quicker tests also cover.
test-long: libraries
	$(BIN)/python -m pytest tests -q -m long --ignore tests/libraries --ignore tests/clients \
		--ignore tests/gpu
	$(LIBRARIES)/bin/python -m pytest tests/gpu -q -m long
	$(LIBRARIES)/bin/python -m pytest tests/libraries -q -m long
	$(LIBRARIES)/bin/python -m pytest tests/e2e/test_pool_recovery.py -q -k Generation

test-all:
	$(MAKE) --keep-going check test test-simulations test-processes test-libraries \
		test-gpu test-long test-trackers test-clients test-ray test-flower test-containers

# Optional libraries get their own environments, so that the other tests run without them.
# Each environment also sees the packages of .venv, which saves installing torch again.
define extend_venv
	test -x $(1)/bin/python || $(PYTHON) -m venv $(1)
	$(BIN)/python -c 'import site; print("import site; site.addsitedir(%r)" % site.getsitepackages()[0])' \
		> "$$($(1)/bin/python -c 'import site; print(site.getsitepackages()[0])')/base.pth"
	$(1)/bin/python -m pip install --quiet -c constraints.txt setuptools
endef

LIBRARIES ?= .venv-libraries
INSTALL_LIBRARIES := $(LIBRARIES)/bin/python -m pip install --quiet --no-build-isolation \
	-c constraints.txt -c constraints-libraries.txt
test-libraries test-long test-trackers: export KERAS_BACKEND := torch
test-libraries test-long test-trackers: export HF_HUB_OFFLINE := 1
libraries: $(LIBRARIES)/.stamp
test-libraries: libraries
	$(LIBRARIES)/bin/python -m pytest tests/libraries -q -rs -n $(WORKERS) --dist worksteal \
		-m "not long" --ignore tests/libraries/test_trackers.py
test-gpu: libraries
	$(LIBRARIES)/bin/python -m pytest tests/gpu -q -rs -n $(WORKERS) --dist loadfile \
		-m "not long"
# The tests compile the device when they need it. CI does so earlier, while a core is free.
emulated-gpu: $(READY)
	$(BIN)/python -c 'from tests.support import emulated_cuda as e; e.missing_requirement() or e.build()'
test-trackers: libraries
	$(INSTALL_LIBRARIES) -e ".[track]" ipykernel nbclient
	$(LIBRARIES)/bin/python -m pytest tests/libraries/test_trackers.py -q -rs
$(LIBRARIES)/.stamp: $(READY) constraints-libraries.txt
	$(call extend_venv,$(LIBRARIES))
	$(INSTALL_LIBRARIES) -e ".[libraries]"
	touch $@

# Real client libraries talk to a server. Add SERVE="MODEL [OPTIONS]" to try a real model.
CLIENTS_VENV ?= .venv-clients
.PHONY: test-clients
test-clients: $(CLIENTS_VENV)/.stamp
	CLIENTS_SERVE="$(SERVE)" $(CLIENTS_VENV)/bin/python -m pytest tests/clients -q -rs
$(CLIENTS_VENV)/.stamp: $(READY) constraints-libraries.txt constraints-clients.txt
	$(call extend_venv,$(CLIENTS_VENV))
	$(CLIENTS_VENV)/bin/python -m pip install --quiet -c constraints.txt -c constraints-libraries.txt \
		-c constraints-clients.txt -e ".[llm]" anthropic langchain langchain-openai "lm-eval[api]" \
		openai-agents "pydantic-ai-slim[openai]"
	touch $@

# Add SPARK=pyspark to test Spark as well. It needs Java and half a gigabyte.
RAY_VENV ?= .venv-ray
test-ray: $(RAY_VENV)/.stamp
	$(if $(SPARK),$(RAY_VENV)/bin/python -m pip install --quiet -c constraints.txt $(SPARK))
	sh tests/support/without_network.sh $(RAY_VENV)/bin/python -m pytest \
		tests/faults/test_ray.py tests/faults/test_split_ray.py tests/e2e/test_ray.py tests/e2e/test_spark.py -q -rs
$(RAY_VENV)/.stamp: $(READY)
	$(call extend_venv,$(RAY_VENV))
	$(RAY_VENV)/bin/python -m pip install --quiet -c constraints.txt --no-build-isolation -e ".[ray]"
	touch $@

# Flower pins other versions of uvicorn and Ray, so only the pin of torch applies here.
FLOWER_VENV ?= .venv-flower
.PHONY: test-flower bench-flower
test-flower: $(FLOWER_VENV)/.stamp
	$(FLOWER_VENV)/bin/python -m pytest tests/test_flower.py -q
bench-flower: $(FLOWER_VENV)/.stamp
	$(FLOWER_VENV)/bin/python -m benchmarks.federated.flower $(ARGS)
$(FLOWER_VENV)/.stamp: $(READY)
	$(call extend_venv,$(FLOWER_VENV))
	$(FLOWER_VENV)/bin/python -m pip install --quiet $$(grep '^torch==' constraints.txt) "flwr[simulation]==1.42.0" -e ".[flower]"
	touch $@

# The image, compose.yaml and generated pods, run with podman; CONTRIBUTING.md says what that needs.
.PHONY: test-containers
test-containers: export PATH := $(abspath $(BIN)):$(PATH)
test-containers: export CONTAINERS_CONF := $(CURDIR)/tests/containers/containers.conf
test-containers: $(READY)
	$(BIN)/python -m pip install --quiet -c constraints.txt podman-compose==1.6.0
	sh tests/containers/build_image.sh
	COTERIE_IMAGE=localhost/coterie-test $(BIN)/python -m pytest tests/containers -q -rP

check: lint types arrows doctests docs

# The manual as a site in build/docs. Warnings and broken links are errors.
.PHONY: docs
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

# Run one of the benchmarks in benchmarks/README.md, as in `make bench B=sync.codecs`.
bench: $(READY)
	$(BIN)/python -m benchmarks.$(or $(B),bench_overhead) $(ARGS)

# The figures and the chart of the README. This needs root and the data in benchmarks/README.md.
TORCHFT_VENV ?= .venv-torchft
.PHONY: bench-headline
bench-headline: libraries $(TORCHFT_VENV)/.stamp
	$(LIBRARIES)/bin/python -m benchmarks.headline --peers-python $(abspath $(TORCHFT_VENV))/bin/python $(ARGS)
$(TORCHFT_VENV)/.stamp: $(READY) benchmarks/requirements-torchft.txt
	$(call extend_venv,$(TORCHFT_VENV))
	$(TORCHFT_VENV)/bin/python -m pip install --quiet -r benchmarks/requirements-torchft.txt
	touch $@

# Ray and Flower need their own environments.
bench-ray: $(RAY_VENV)/.stamp
	$(RAY_VENV)/bin/python -m benchmarks.faults.ray_nodes $(ARGS)

fmt: $(READY)
	$(BIN)/ruff check --fix $(SOURCES)
	$(BIN)/ruff format $(SOURCES)

clean:
	rm -rf $(VENV) $(LIBRARIES) $(CLIENTS_VENV) $(RAY_VENV) $(FLOWER_VENV) $(TORCHFT_VENV) build dist src/*.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	find src tests -name __pycache__ -type d -prune -exec rm -rf {} +

# A pinned setuptools is installed first, so that the environment can be refreshed offline.
# compileall uses all cores, unlike pip. It may fail on files of torch that need a newer Python.
$(READY): pyproject.toml constraints.txt
	$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11) and "Coterie needs Python 3.11 or newer, not %d.%d. Choose one with PYTHON=." % sys.version_info[:2])'
	test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	$(BIN)/python -m pip install --quiet -c constraints.txt setuptools
	$(BIN)/python -m pip install --quiet -c constraints.txt --no-build-isolation --no-compile -e ".[dev]"
	$(BIN)/python -m compileall -qq -j 0 -x '/tests/' src $(VENV)/lib || true
	touch $@
