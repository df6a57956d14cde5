"""A model that fits on two GPUs together, but on neither alone, gets both."""

import json

import pytest
import tiny_llama

pytestmark = [pytest.mark.processes, pytest.mark.slow]


@pytest.fixture
def model(gpu, tmp_path):
    sizes = {"hidden_size": 512, "intermediate_size": 2048, "max_position_embeddings": 64}
    mib = tiny_llama.save_llama(tmp_path / "model", num_hidden_layers=40, **sizes)
    gpu.configure(mib=f"{0.98 * mib:.0f} {0.9 * mib:.0f}")
    return tmp_path / "model"


def test_chat_uses_both_gpus(desk, model):
    done = desk.run("chat", model, "w5 w6", "--max-tokens", 2, "--json")
    assert done.code == 0, done.err
    assert json.loads(done.out)["response"]


def test_predict_uses_both_gpus(desk, model, tmp_path):
    (prompts := tmp_path / "prompts.txt").write_text("w5 w6\nw7\n")
    done = desk.run("predict", model, prompts, "--max-tokens", 2, "--json")
    assert done.code == 0, done.err
    assert "a split into 2 stages" in done.err
    assert len(json.loads(done.out)["answers"]) == 2
