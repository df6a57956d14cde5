"""The real Liger and Unsloth give their plain results, with the versions that Unsloth allows.

Unsloth uses its backend for CPUs, and Triton's interpreter runs the kernels of Liger.
"""

from importlib.util import find_spec

import pytest

from tests.libraries.forked_runs import Runs, logged
from tests.libraries.tiny_models import llama, save_with_words

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(not find_spec("unsloth"), reason="nox -s trainers installs it"),
]
TOKENS = ("num_tokens",)


@pytest.fixture
def runs(desk):
    return Runs(desk)


@pytest.fixture
def model(tmp_path):
    return {"folder": save_with_words(llama(), tmp_path / "model")}


def test_liger_gives_the_plain_weights(runs, model):
    options = {"use_liger_kernel": True, "max_steps": 7, "loss_type": "nll"}
    # Triton's interpreter cannot run these two kernels.
    options["liger_kernel_config"] = {"rms_norm": False, "swiglu": False}
    runs.compare("with_sft.py", model | options, num_agents=2)


def test_unsloth_gives_the_plain_adapter_although_the_main_process_dies(runs, model):
    runs.compare("with_unsloth.py", model | {"kills": [7]}, num_agents=2)
    assert logged(runs.shared, TOKENS) == logged(runs.plain, TOKENS) != []
    assert not any(event.get("is_relaunch") for event in runs.events())


def test_unsloth_gives_the_adapter_of_torchrun_with_real_ranks(runs, model):
    runs.compare_ranks("with_unsloth.py", model | {"max_steps": 3}, "--script-mode", "real-ranks")
