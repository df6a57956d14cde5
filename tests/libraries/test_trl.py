"""Unchanged scripts for TRL's trainers give the result that they have without Coterie."""

from importlib.util import find_spec

import pytest
from safetensors.torch import load_file

from tests.libraries.forked_runs import Runs, logged
from tests.libraries.tiny_models import llama, save_with_words

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(not find_spec("trl"), reason="nox -s libraries installs it"),
]
SFT, DPO, GRPO = "with_sft.py", "with_dpo.py", "with_grpo.py"
EVALUATED = {"eval_strategy": "steps", "eval_steps": 4, "save_steps": 4}


@pytest.fixture
def runs(desk):
    return Runs(desk)


@pytest.fixture
def model(tmp_path):
    """Return the option that names a tiny pretrained model."""
    return {"folder": save_with_words(llama(), tmp_path / "model")}


@pytest.mark.slow
def test_sft_gives_the_plain_weights_although_the_main_process_dies(runs, model):
    runs.compare(SFT, {**model, **EVALUATED, "kills": [7]}, num_agents=2)


@pytest.mark.smoke
def test_metrics_and_token_counts_cover_all_samples_once(runs, model):
    options = {"max_steps": 2, "gradient_accumulation_steps": 1}
    options |= {"include_num_input_tokens_seen": "non_padding"}
    runs.compare(SFT, model | options, num_agents=2)
    keys = "num_tokens", "num_input_tokens_seen", "entropy", "mean_token_accuracy"
    assert logged(runs.shared, keys) == pytest.approx(logged(runs.plain, keys), rel=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [{"lora": True}, {"packing": True, "max_length": 16, "per_device_train_batch_size": 2}],
    ids=["lora", "packing"],
)
def test_variants_of_sft_give_the_plain_weights(runs, model, options):
    runs.compare(SFT, model | options, num_agents=2)


@pytest.mark.smoke
def test_dpo_gives_the_plain_adapter_although_the_main_process_dies(runs, model):
    runs.compare(DPO, {**model, **EVALUATED, "lora": True, "beta": 0.5, "kills": [7]}, num_agents=2)


@pytest.mark.slow
def test_dpo_keeps_batches_whole_for_a_loss_that_sorts_them(runs, model):
    options = {"loss_type": "aot", "precompute_ref_log_probs": True}
    runs.compare(DPO, model | options, num_agents=3)


@pytest.mark.slow
def test_an_agent_that_returns_to_dpo_receives_the_moving_reference_model(runs, model):
    options = {"sync_ref_model": True, "ref_model_sync_steps": 2, "num_train_epochs": 12}
    runs.compare(DPO, {**model, **options, "kills": [5, 50]}, num_agents=2, num_restarts=1)


@pytest.mark.slow
def test_grpo_switches_to_real_ranks_and_resumes_after_a_rank_dies(runs, model):
    options = {"num_generations": 4, "max_steps": 5, "save_steps": 2, "kills": [3]}
    runs.compare_ranks(GRPO, model | options)
    before, after = (
        load_file(f"{each}/model.safetensors") for each in (model["folder"], runs.shared)
    )
    assert (before["lm_head.weight"] - after["lm_head.weight"]).abs().max() > 1e-3


@pytest.mark.slow
@pytest.mark.parametrize("script", [SFT, DPO])
def test_metrics_of_cut_micro_batches_are_those_of_whole_ones(runs, model, script):
    options = {"per_device_train_batch_size": 5, "gradient_accumulation_steps": 3, "max_steps": 12}
    runs.compare(script, model | options | {"logging_steps": 2}, num_agents=2)
    keys = "entropy", "mean_token_accuracy", "logits/chosen", "logits/rejected", "logps/chosen"
    assert logged(runs.shared, keys) == pytest.approx(logged(runs.plain, keys), rel=1e-4, abs=1e-6)
