# The first target that needs it creates .venv. Later calls work offline.
#   demo              train on three unequal agents, one of which is killed
#   test              the quick tests
#   ci                every check that a change must pass
#   release           run every test whose pass does not hold for this code, and build a release
# CONTRIBUTING.md describes the steps of `ci` and the parts of `release`, which are targets too.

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

# The core suite has all tests that no other suite has.
TRACKER_TESTS := tests/libraries/test_trackers.py
RAY_TESTS := tests/faults/test_ray.py tests/faults/test_split_ray.py tests/e2e/test_ray.py \
	tests/e2e/test_spark.py tests/faults/test_ray_pool.py tests/e2e/test_ray_nodes.py
CORE_TESTS := tests $(addprefix --ignore=,tests/libraries tests/gpu tests/clients tests/containers \
	tests/grpc_clients tests/simulators tests/systems tests/unity tests/test_flower.py $(RAY_TESTS))
LIBRARY_TESTS := tests/libraries --ignore=$(TRACKER_TESTS)
ARCHITECTURE_TESTS := tests/libraries/test_all_architectures.py
PYTEST := -m pytest -q -rfEs
PARALLEL = -n $(WORKERS) --dist worksteal
# The tests of a file may share a run, or the state of the emulated GPU. A costly file that starts
# last would leave the other cores idle.
BY_FILE = -n $(WORKERS) --dist loadfile --no-loadscope-reorder --costly-first

# A quick test that is silent for two minutes hangs. It then prints its stacks and fails.
END_HANGS := -o faulthandler_timeout=120 -o faulthandler_exit_on_timeout=true

# `make test-all PARTS="ray oldest"` runs only some of the parts.
LONG_CORE := 1 2 3 4 5 6 7 8
LONG_LIBRARIES := 1 2 3 4
ALL_PARTS := check quick core libraries gpu long-gpu $(LONG_CORE:%=long-core-%) \
	$(LONG_LIBRARIES:%=long-libraries-%) architectures trackers clients applications ray flower \
	containers wine arm grpc kubernetes slurm unity simulators oldest newest
PARTS ?= $(ALL_PARTS)

# Each suite also spends so many CPU seconds on costly tests. `CHOOSE=` leaves those out.
CHOOSE = --choose $(1)

.PHONY: demo setup libraries environments emulated-gpu test test-quick test-core test-libraries
.PHONY: test-gpu test-long-gpu test-smoke test-trackers test-ray test-oldest test-newest test-check
.PHONY: ci test-architectures test-all list-parts list-results release
.PHONY: check lint types arrows doctests fmt clean bench

demo: $(READY)
	$(BIN)/coterie demo

setup: $(READY)

test: $(READY)
	$(BIN)/python $(PYTEST) $(CORE_TESTS) $(PARALLEL) -m "not slow" $(END_HANGS)

ci:
	PYTHON=$(PYTHON) .ci/run

test-core: $(READY)
	$(BIN)/python $(PYTEST) $(CORE_TESTS) $(BY_FILE) --tier ci $(call CHOOSE,250)

# These tests run one at a time, because some of them need idle cores.
test-long-core-%: $(READY)
	$(BIN)/python $(PYTEST) $(CORE_TESTS) --tier long --part $*/$(words $(LONG_CORE))

CAN_ISOLATE = $(shell unshare --net ip link set lo up 2>/dev/null && echo yes)
test-smoke:
	$(if $(CAN_ISOLATE),,@echo "Ray is skipped, because its network namespace needs root and iproute2.")
	PYTEST_ADDOPTS="$$PYTEST_ADDOPTS -m smoke" $(MAKE) --keep-going $(if $(CAN_ISOLATE),test-ray) \
		test-clients test-trackers test-flower

test-check: check
test-quick: test

test-oldest test-newest: test-%:
	PYTHON=$(PYTHON) .ci/versions $*

test-all: export SPARK = pyspark
test-all:
	@$(PYTHON) .ci/parts run $(PARTS)

list-parts:
	@echo $(ALL_PARTS)

list-results:
	@$(PYTHON) .ci/parts verify $(ALL_PARTS)

# Pages, docstrings and the version may have changed since the parts passed, so the tests that read
# them run again. pytest loses the fixtures of a folder if a later argument names a file above it.
READERS := tests/test_cli.py tests/test_docs.py tests/test_readme.py tests/architecture \
	tests/benchmarks/test_commands.py tests/cli/test_help.py tests/pool/test_sweeps.py \
	tests/scripts/test_file_layer.py tests/sync/test_recipes.py tests/serving/http/test_server.py \
	tests/tasks/building/test_allowed_calls.py
LIBRARY_READERS := $(addprefix tests/libraries/,test_tutorials.py \
	test_examples.py::test_the_commands_of_the_calculator \
	test_families.py::test_a_family_works_as_the_manual_says \
	test_finetune_api.py::test_the_example_of_the_manual_runs)
release: test-all
	@$(PYTHON) .ci/parts release $(ALL_PARTS)
	$(MAKE) check test libraries
	$(BIN)/python $(PYTEST) $(READERS) $(PARALLEL) --strict-skips
	$(WITH_LIBRARIES) $(LIBRARY_READERS) $(PARALLEL) --strict-skips
	rm -rf build/release && git clone --quiet . build/release
	$(BIN)/python -m pip wheel --quiet --no-deps --no-build-isolation --wheel-dir dist build/release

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
WITH_LIBRARIES := KERAS_BACKEND=torch HF_HUB_OFFLINE=1 $(LIBRARIES)/bin/python $(PYTEST)
libraries: $(LIBRARIES)/.stamp
test-libraries: libraries
	$(WITH_LIBRARIES) $(LIBRARY_TESTS) $(PARALLEL) --tier quick --tier ci $(call CHOOSE,200)
test-long-libraries-%: libraries
	$(WITH_LIBRARIES) $(LIBRARY_TESTS) --ignore=$(ARCHITECTURE_TESTS) $(PARALLEL) --tier long \
		--part $*/$(words $(LONG_LIBRARIES))
test-architectures: libraries
	$(WITH_LIBRARIES) $(ARCHITECTURE_TESTS) $(PARALLEL) --tier long
test-gpu: libraries
	$(WITH_LIBRARIES) tests/gpu $(BY_FILE) --tier quick --tier ci $(call CHOOSE,50)
test-long-gpu: libraries
	$(WITH_LIBRARIES) tests/gpu $(BY_FILE) --tier long
# `long-gpu` needs this model in the cache, because the tests download nothing.
.PHONY: small-model
small-model: libraries
	$(LIBRARIES)/bin/hf download $$($(LIBRARIES)/bin/python -c \
		'from coterie.launch.self_test.setup import SMALL_MODEL; print(SMALL_MODEL)') \
		--include '*.json' --include '*.txt' --include model.safetensors
# The tests compile the device when they need it. CI does so earlier, while a core is free.
emulated-gpu: $(READY)
	$(BIN)/python -c 'from tests.support import emulated_cuda as e; e.missing_requirement() or e.build()'
$(LIBRARIES)/.stamp: $(READY) constraints-libraries.txt
	$(call extend_venv,$(LIBRARIES))
	$(INSTALL_LIBRARIES) -e ".[libraries]"
	touch $@

TRACKERS_VENV ?= .venv-trackers
test-trackers: $(TRACKERS_VENV)/.stamp
	HF_HUB_OFFLINE=1 $(TRACKERS_VENV)/bin/python $(PYTEST) $(TRACKER_TESTS)
$(TRACKERS_VENV)/.stamp: $(READY) constraints-libraries.txt
	$(call extend_venv,$(TRACKERS_VENV))
	$(TRACKERS_VENV)/bin/python -m pip install --quiet --no-build-isolation -c constraints.txt \
		-c constraints-libraries.txt -e ".[track]" ipykernel nbclient
	touch $@

# Real client libraries talk to a server. Add SERVE="MODEL [OPTIONS]" to try a real model.
CLIENTS_VENV ?= .venv-clients
.PHONY: test-clients
test-clients: $(CLIENTS_VENV)/.stamp
	CLIENTS_SERVE="$(SERVE)" $(CLIENTS_VENV)/bin/python $(PYTEST) tests/clients \
		--ignore=tests/clients/test_applications.py
$(CLIENTS_VENV)/.stamp: $(READY) constraints-libraries.txt constraints-clients.txt
	$(call extend_venv,$(CLIENTS_VENV))
	sed 's/^chardet==.*/chardet==6.0.0.post1/' constraints.txt >$(@D)/constraints.txt  # for lm-eval
	$(CLIENTS_VENV)/bin/python -m pip install --quiet -c $(@D)/constraints.txt \
		-c constraints-libraries.txt -c constraints-clients.txt -e ".[llm]" anthropic langchain \
		langchain-openai "lm-eval[api]" openai-agents "pydantic-ai-slim[openai]"
	touch $@

# The gRPC clients pin other versions of protobuf. Without --no-deps, the API of TensorFlow Serving
# would install a second TensorFlow.
GRPC_VENV ?= .venv-grpc
.PHONY: test-grpc
test-grpc: $(GRPC_VENV)/.stamp
	WARM_START=off $(GRPC_VENV)/bin/python $(PYTEST) tests/grpc_clients
$(GRPC_VENV)/.stamp: $(READY)
	$(call extend_venv,$(GRPC_VENV))
	$(GRPC_VENV)/bin/python -m pip install --quiet --no-compile tensorflow-cpu==2.21.0 \
		"tritonclient[grpc]==2.75.0"
	$(GRPC_VENV)/bin/python -m pip install --quiet --no-deps tensorflow-serving-api==2.21.0
	touch $@

# Codex, opencode and LiteLLM need npm, a gigabyte, and root for their network namespace.
APPLICATIONS ?= .venv-applications
.PHONY: test-applications
test-applications: libraries $(APPLICATIONS)/.stamp
	APPLICATIONS=$(APPLICATIONS) WARM_START=off sh tests/support/without_network.sh \
		$(LIBRARIES)/bin/python $(PYTEST) tests/clients/test_applications.py
$(APPLICATIONS)/.stamp: tests/clients/litellm.txt
	$(PYTHON) -m venv $(APPLICATIONS)
	$(APPLICATIONS)/bin/python -m pip install --quiet -r tests/clients/litellm.txt
	npm install --prefix $(APPLICATIONS) --no-audit --no-fund --ignore-scripts \
		@openai/codex@0.177.3 opencode-ai@1.19.5
	node $(APPLICATIONS)/node_modules/opencode-ai/postinstall.mjs
	touch $@

# Add SPARK=pyspark to test Spark as well, as `test-all` does. It needs Java and half a gigabyte.
RAY_VENV ?= .venv-ray
test-ray: $(RAY_VENV)/.stamp
	$(if $(SPARK),$(RAY_VENV)/bin/python -m pip install --quiet -c constraints.txt $(SPARK))
	WARM_START=off sh tests/support/without_network.sh $(RAY_VENV)/bin/python $(PYTEST) $(RAY_TESTS)
$(RAY_VENV)/.stamp: $(READY) constraints-libraries.txt
	$(call extend_venv,$(RAY_VENV))
	$(RAY_VENV)/bin/python -m pip install --quiet --no-build-isolation \
		-c constraints.txt -c constraints-libraries.txt -e ".[ray,llm]" accelerate
	touch $@

# Flower pins other versions of uvicorn and other libraries, so only the pin of torch applies here.
FLOWER_VENV ?= .venv-flower
.PHONY: test-flower
test-flower: $(FLOWER_VENV)/.stamp
	$(FLOWER_VENV)/bin/python $(PYTEST) tests/test_flower.py
$(FLOWER_VENV)/.stamp: $(READY)
	$(call extend_venv,$(FLOWER_VENV))
	$(FLOWER_VENV)/bin/python -m pip install --quiet $$(grep '^torch==' constraints.txt) "flwr==1.42.0" -e ".[flower]"
	touch $@

# The network namespace needs root. It keeps ML-Agents from downloading its registry.
UNITY_VENV ?= .venv-unity
.PHONY: test-unity
test-unity: $(UNITY_VENV)/.stamp
	WARM_START=off sh tests/support/without_network.sh $(UNITY_VENV)/bin/python $(PYTEST) tests/unity
$(UNITY_VENV)/.stamp: $(READY)
	$(call extend_venv,$(UNITY_VENV))
	$(UNITY_VENV)/bin/python -m pip install --quiet -c constraints.txt grpcio gym pettingzoo pillow protobuf
	$(UNITY_VENV)/bin/python -m pip install --quiet --no-deps --ignore-requires-python mlagents-envs==1.1.0
	touch $@

# Real environments for reinforcement learning, and Stable-Baselines3 for the benchmark.
SIMULATORS_VENV ?= .venv-simulators
.PHONY: test-simulators bench-simulators
test-simulators: $(SIMULATORS_VENV)/.stamp
	WARM_START=off $(SIMULATORS_VENV)/bin/python $(PYTEST) tests/simulators
bench-simulators: $(SIMULATORS_VENV)/.stamp
	$(SIMULATORS_VENV)/bin/python -m benchmarks.reinforcement.defaults $(ARGS)
$(SIMULATORS_VENV)/.stamp: $(READY) tests/simulators/requirements.txt
	$(call extend_venv,$(SIMULATORS_VENV))
	$(SIMULATORS_VENV)/bin/python -m pip install --quiet -c constraints.txt -r tests/simulators/requirements.txt
	touch $@

environments: libraries $(addsuffix /.stamp,$(RAY_VENV) $(CLIENTS_VENV) $(TRACKERS_VENV) $(FLOWER_VENV))

# The image, compose.yaml and generated pods, run with podman; CONTRIBUTING.md says what that needs.
.PHONY: test-containers
test-containers: export PATH := $(abspath $(LIBRARIES))/bin:$(abspath $(BIN)):$(PATH)
test-containers: export CONTAINERS_CONF := $(CURDIR)/tests/containers/containers.conf
test-containers: libraries
	$(BIN)/python -m pip install --quiet -c constraints.txt podman-compose==1.6.0
	sh tests/containers/build_image.sh
	COTERIE_IMAGE=localhost/coterie-test python -m pytest tests/containers -q -rP

# Windows' Python and wheels under Wine. The script says what it needs.
.PHONY: test-wine
test-wine: libraries
	tests/systems/wine.sh env $(WITH_LIBRARIES) $(wildcard tests/systems/test_wine*.py)

# Two real kubelets, in namespaces without a route out. The script says what it needs.
.PHONY: test-kubernetes
test-kubernetes: export PATH := $(abspath $(LIBRARIES))/bin:$(PATH)
test-kubernetes: libraries
	WARM_START=off tests/systems/kubernetes.sh test python $(PYTEST) tests/systems/test_kubernetes.py

# Debian's Slurm with two nodes, in namespaces without a route out. This needs root.
.PHONY: test-slurm
test-slurm: libraries
	tests/systems/slurm.sh env WARM_START=off $(WITH_LIBRARIES) tests/systems/test_slurm.py

# Python and the wheels for 64-bit ARM, under qemu-user.
.PHONY: test-arm
test-arm: libraries
	tests/systems/arm.sh env $(WITH_LIBRARIES) tests/systems/test_arm.py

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

# Run one of the benchmarks in benchmarks/README.md, as in `make bench B=training.unequal`.
bench: $(READY)
	$(BIN)/python -m benchmarks.$(or $(B),bench_overhead) $(ARGS)

# The headline figures and their chart. This needs root and the data in benchmarks/README.md.
TORCHFT_VENV ?= .venv-torchft
.PHONY: bench-headline
bench-headline: libraries $(TORCHFT_VENV)/.stamp
	$(LIBRARIES)/bin/python -m benchmarks.headline --peers-python $(abspath $(TORCHFT_VENV))/bin/python $(ARGS)
$(TORCHFT_VENV)/.stamp: $(READY) benchmarks/requirements-torchft.txt
	$(call extend_venv,$(TORCHFT_VENV))
	$(TORCHFT_VENV)/bin/python -m pip install --quiet -r benchmarks/requirements-torchft.txt
	touch $@

fmt: $(READY)
	$(BIN)/ruff check --fix $(SOURCES)
	$(BIN)/ruff format $(SOURCES)

clean:
	rm -rf $(VENV) .venv-* build dist src/*.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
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
