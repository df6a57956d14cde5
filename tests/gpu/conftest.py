"""Gives the tests of this folder an emulated GPU, if pytest runs no other tests."""

import os
from pathlib import Path

import pytest

from tests.support import emulated_cuda, warm_start

FOLDER = Path(__file__).resolve().parent
SKIP_REASON = pytest.StashKey[str]()


def pytest_configure(config):
    paths = [(config.invocation_params.dir / a.split("::")[0]).resolve() for a in config.args]
    if not all(path.is_relative_to(FOLDER) for path in paths):
        config.stash[SKIP_REASON] = "The emulated GPU needs its own process. Run `nox -s gpu`."
    elif reason := emulated_cuda.missing_requirement():
        config.stash[SKIP_REASON] = reason
    else:
        os.environ["HF_HUB_OFFLINE"] = "1"
        del os.environ["COTERIE_PRECISION"]  # Each emulated card chooses its own.
        emulated_cuda.install()


class SkippedModule(pytest.Module):
    def collect(self):
        pytest.skip(self.config.stash[SKIP_REASON], allow_module_level=True)


def pytest_pycollect_makemodule(module_path, parent):
    if SKIP_REASON in parent.config.stash:
        return SkippedModule.from_parent(parent, path=module_path)
    return None


@pytest.fixture(scope="session")
def _server_variables():
    # The imports would start the driver. The emulated one can start again if it has found no GPU.
    return os.environ | {"CUDA_VISIBLE_DEVICES": "", "PYTHONPATH": str(emulated_cuda.STARTUP)}


@pytest.fixture
def warm_children(_server_variables):
    """Save the imports of child processes, in tests that do not depend on the driver's start."""
    with warm_start.copies_with(_server_variables):
        yield


@pytest.fixture
def gpu():
    """One working GPU of 8 GiB with bfloat16, until the test configures it otherwise."""
    import emulated_device
    import torch

    from tests.support.emulated_cuda.fixture import EmulatedGpu

    torch.backends.cuda.enable_cudnn_sdp(True)  # An earlier test may have switched it off.
    with pytest.MonkeyPatch.context() as monkeypatch:
        yield EmulatedGpu(monkeypatch)
    emulated_device.state().has_failed = False
    EmulatedGpu(monkeypatch).configure()
