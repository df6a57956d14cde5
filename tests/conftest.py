"""The settings and fixtures of all tests."""

from __future__ import annotations

import atexit
import functools
import gc
import itertools
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import copy_context
from pathlib import Path

import pytest
import typer.testing
from hypothesis import settings

pytest.register_assert_rewrite("tests.support")

from tests.support import suites, warm_start  # noqa: E402
from tests.support.desk import TASK, Desk  # noqa: E402

os.environ["OMP_NUM_THREADS"] = "1"  # before torch is loaded: tests run beside one another
os.environ["ORT_DISABLE_TELEMETRY"] = "1"
os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"
# Most tests compare exact values. Those in test_cpu_kernels.py let kernels round activations.
os.environ.setdefault("COTERIE_KERNEL", "portable")
os.environ["COTERIE_PRECISION"] = "float32"  # Some CPUs would train in bfloat16.
os.environ["COTERIE_KEEP_AWAKE"] = "off"  # It would contact the services of the desktop.
os.environ["COTERIE_MEASUREMENTS"] = "off"  # Tests neither read nor write the user's cache.
os.environ["HF_ASSETS_CACHE"] = tempfile.mkdtemp(prefix="coterie-cache-")
atexit.register(shutil.rmtree, os.environ["HF_ASSETS_CACHE"], ignore_errors=True)
# Only the hosts of tests/support/private_network.py may send discovery packets. All other child
# processes inherit the variable, and this process cannot even import the library.
os.environ["XDG_CONFIG_HOME"] = os.path.join(os.environ["HF_ASSETS_CACHE"], "config")
os.environ["COTERIE_DISCOVERY"] = "off"
sys.modules["zeroconf"] = None
# A shell starts background jobs with SIGINT ignored, which tests of Ctrl-C would inherit.
signal.signal(signal.SIGINT, signal.default_int_handler)
settings.register_profile("coterie", deadline=None, derandomize=True)
settings.register_profile("thousands", deadline=None, max_examples=2000, print_blob=True)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "coterie"))

gc.set_threshold(50_000)  # With the default, garbage collection takes a tenth of the time.

SYSTEM_PATHS = tuple(path for paths in suites.SYSTEM.values() for path in paths)

pytest_plugins = ["tests.support.coordinator_harness", "tests.support.skips"]


@contextmanager
def _set_up(folder: Path) -> Iterator[Desk]:
    (folder / "shop.py").write_text(TASK)
    desk = Desk(folder)
    try:
        yield desk
    finally:
        desk.clear()


@contextmanager
def _forgetting_imports(folder: Path) -> Iterator[Path]:
    """Forget the modules of a folder afterwards, because other tests use the same names."""
    known = set(sys.modules)
    yield folder
    for name in set(sys.modules) - known:
        file = getattr(sys.modules[name], "__dict__", {}).get("__file__")
        if file and Path(file).is_relative_to(folder):
            del sys.modules[name]
    sys.path[:] = [each for each in sys.path if not Path(each).is_relative_to(folder)]


def pytest_configure():
    warm_start.install()
    # Typer builds all commands again for each invocation. Without this name, tests are only slower.
    if build := getattr(typer.testing, "_get_command", None):
        typer.testing._get_command = functools.cache(build)


def pytest_itemcollected(item):
    if item.nodeid.startswith(SYSTEM_PATHS):
        item.add_marker(pytest.mark.system)


def pytest_collection_finish():
    gc.freeze()  # else each full collection searches all modules and tests: half a second


@pytest.fixture(scope="module", autouse=True)
def _freeze_imported_modules() -> None:
    """Keep full garbage collections short although earlier tests have imported large libraries."""
    gc.collect()
    gc.freeze()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    is_wanted = os.environ.get("WARM_START") != "off"
    warm_start.is_enabled = is_wanted and not item.get_closest_marker("cold")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item, nextitem):
    # A script's hooks are context variables, which would change the gradients of later tests.
    runner = item.config.pluginmanager.get_plugin("runner")
    return copy_context().run(runner.pytest_runtest_protocol, item, nextitem)


@pytest.fixture(autouse=True)
def _repeatable_drafts() -> Iterator[None]:
    """Give speculative decoding a clock that counts calls, so that drafts do not depend on load."""
    with pytest.MonkeyPatch.context() as patch:
        if module := sys.modules.get("coterie.llm.generation.speculation.speculator"):
            patch.setattr(module, "perf_counter", itertools.count().__next__)
        yield


@pytest.fixture(autouse=True)
def _repeatable_draws() -> None:
    """Keep a test's random tensors independent of the tests that ran before it."""
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(2**20)  # Tests choose small seeds themselves.


@pytest.fixture(autouse=True)
def _as_many_threads_as_before() -> Iterator[None]:
    """Fail a test that leaves torch with more threads: all later ones would wait for them."""
    yield
    if "torch" in sys.modules and (num := sys.modules["torch"].get_num_threads()) > 1:
        sys.modules["torch"].set_num_threads(1)
        raise AssertionError(f"expected one thread of torch after the test, found {num}")


@pytest.fixture
def tmp_path(tmp_path: Path) -> Iterator[Path]:
    with _forgetting_imports(tmp_path):
        yield tmp_path


@pytest.fixture
def desk(tmp_path: Path) -> Iterator[Desk]:
    """A desk of one test's own."""
    with _set_up(tmp_path) as desk:
        yield desk


@pytest.fixture(scope="module")
def shared_desk(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Desk]:
    """A desk that the tests of a module share."""
    with _forgetting_imports(tmp_path_factory.mktemp("desk")) as folder, _set_up(folder) as desk:
        yield desk
