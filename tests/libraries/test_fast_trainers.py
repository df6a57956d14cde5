"""Scripts that patch Trainer as Liger and Unsloth do give their plain result, or are refused."""

from importlib.util import find_spec

import pytest

from tests.libraries.forked_runs import Runs, logged
from tests.libraries.tiny_models import llama, save_with_words

pytestmark = [pytest.mark.processes, pytest.mark.slow]
SCRIPT = "with_fast_trainer.py"
LOOP = ("_inner_training_loop", "training_step", "compute_loss", "get_batch_samples")
SHARED = {
    "fused-loss": {"loss": "FusedLoss", "kills": [7]},
    "recompiled-loop": {
        "recompiled": [f"transformers:Trainer.{name}" for name in LOOP],
        "gradient_checkpointing": True,
        "gradient_checkpointing_kwargs": {"use_reentrant": True},
    },
    "count-on-the-trainer": {"patches": ["weigh_by_step_tokens"]},
    "split-batches": {"patches": ["split_batches"]},
    "offloaded-language-model": {"patches": ["offload_activations"]},
    "offloaded-classifier": {"patches": ["offload_activations"], "model": "bert"},
}


@pytest.fixture
def runs(desk):
    return Runs(desk)


@pytest.mark.parametrize("name", SHARED)
def test_agents_give_the_plain_weights_and_logs(runs, name):
    runs.compare(SCRIPT, SHARED[name], num_agents=2)


@pytest.mark.parametrize(
    "options",
    [{"loss": "EagerLoss"}, {"recompiled": ["accelerate:Accelerator.clip_grad_norm_"]}],
    ids=["gradients-in-the-forward-pass", "recompiled-clipping"],
)
def test_a_patch_that_writes_gradients_gives_the_plain_weights(runs, options):
    runs.alone(SCRIPT, options)
    finished = runs.together(SCRIPT, options, num_agents=2)
    assert finished.code == 0, finished.err
    assert runs.weight_difference() < 1e-5


@pytest.mark.skipif(not find_spec("trl"), reason="nox -s libraries installs it")
def test_a_generated_trainer_gives_the_plain_weights_and_token_counts(runs, tmp_path):
    options = {"folder": save_with_words(llama(), tmp_path / "model")}
    runs.compare("with_generated_trainer.py", options, num_agents=2)
    assert logged(runs.shared, ("num_tokens",)) == logged(runs.plain, ("num_tokens",)) != []


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"recompiled": ["accelerate.optimizer:AcceleratedOptimizer.step"]}, "`step` method"),
        ({"recompiled": ["accelerate:Accelerator.backward"]}, "calls loss.backward() itself"),
        ({"patches": ["regroup_batches"]}, "`get_batch_samples` regroups the batches"),
    ],
    ids=["step", "backward", "regrouped"],
)
def test_a_patch_that_cannot_be_shared_is_refused_before_anything_is_saved(runs, options, cause):
    flags = "--script-mode", "shared-batches"
    finished = runs.together(SCRIPT, options | {"save_steps": 1}, *flags, num_agents=1)
    assert finished.code != 0
    assert cause in finished.err
    assert "--script-mode real-ranks" in finished.err
    assert not [*runs.shared.rglob("*.safetensors")]
