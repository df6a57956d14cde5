"""A run with a sharded checkpoint can be loaded, and is exported without loading its model."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

import coterie
from coterie.config.job import load_job
from coterie.data.pretrained.weights import ModelSource, open_weights
from coterie.model_split import Shard
from coterie.serving.loading import language_run
from coterie.serving.loading.load import say_once
from coterie.split.run.choice import is_split
from coterie.split.shards.causal_lm import ShardOptions, build_shard
from tests.libraries.tiny_models import transformers
from tests.support.llm.exports import RUN, export, write_run
from tests.support.llm.language_task import TOKENS, peft, spec
from tests.support.llm.language_task import root as root

__all__ = ["root"]
pytestmark = pytest.mark.usefixtures("root")

load = transformers.AutoModelForCausalLM.from_pretrained


@pytest.mark.slow
@pytest.mark.parametrize("lora", [2, None])
@pytest.mark.parametrize("architecture", ["llama", "gpt2", "gemma3_text", "qwen3_moe"])
def test_every_export_gives_the_outputs_of_the_run(architecture, lora, monkeypatch):
    expected = write_run(architecture, lora)
    torch.testing.assert_close(coterie.load(RUN)(TOKENS).logits, expected)
    transformers.GenerationConfig(eos_token_id=9).save_pretrained("base")
    monkeypatch.delattr(language_run, "load_base")
    monkeypatch.setattr("coterie.llm.export.streaming.BLOCK_BYTES", 200)
    result = export("split", "--out", "whole", *(["--merge"] if lora else []))
    assert result.exit_code == 0, (result.output, result.exception)
    torch.testing.assert_close(load("whole")(TOKENS).logits, expected, rtol=0, atol=1e-4)
    assert load_file("whole/model.safetensors").keys() == load_file("base/model.safetensors").keys()
    assert transformers.GenerationConfig.from_pretrained("whole").eos_token_id == [9, 0]
    if lora:
        assert export("split", "--out", "adapter").exit_code == 0
        base = peft.PeftConfig.from_pretrained("adapter").base_model_name_or_path
        adapted = peft.PeftModel.from_pretrained(load(base, dtype=torch.float32), "adapter")
        torch.testing.assert_close(adapted(TOKENS).logits, expected)


@pytest.mark.slow
@pytest.mark.parametrize(("architecture", "bits"), [("llama", 4), ("gpt2", 8), ("qwen3_moe", 4)])
def test_a_quantised_run_keeps_the_base_that_it_was_trained_on(architecture, bits):
    pytest.importorskip("bitsandbytes")
    write_run(architecture, 2, bits)
    loaded, task = coterie.load(RUN), spec(lora=2, model_version=1).with_plain_targets()
    source, whole = ModelSource.of(task, "."), Shard(0, loaded.config.num_hidden_layers, True)
    shard = build_shard(source, whole, open_weights(source), ShardOptions(bits, task.lora))
    for name, weight in shard.trained_parameters().items():
        weight.data.copy_(loaded.get_parameter(name))
    positions = torch.arange(TOKENS.shape[1])
    expected = shard.logits(shard.run_blocks(shard.embed(TOKENS[0], positions), positions))
    assert export("split", "--out", "whole", "--merge").exit_code == 0
    for model in (loaded, load("whole")):
        torch.testing.assert_close(model(TOKENS[:1]).logits, expected, rtol=0, atol=1e-4)
    say_once.cache_clear()
    assert f"in {bits} bits" in export("split", "--out", "adapter").output


def test_only_a_whole_model_needs_a_sample_for_each_agent():
    write_run("llama", 2)
    assert is_split(load_job(RUN / "job.yaml", ["agents=2", "task.stages=2"]))
    job = load_job(RUN / "job.yaml", ["agents=2"]).model_copy(update={"root": str(Path.cwd())})
    with pytest.raises(coterie.CoterieError, match="too small for 2 agents"):
        is_split(job)


@pytest.mark.parametrize(
    ("lora", "out", "message"),
    [
        (None, "out", "no adapter"),
        (2, "base", "--out"),
    ],
)
def test_a_harmful_merge_is_refused(lora, out, message):
    write_run("gpt2", lora)
    result = export("split", "--merge", "--out", out)
    assert result.exit_code != 0
    assert message in result.output
    assert not Path("out").exists()
