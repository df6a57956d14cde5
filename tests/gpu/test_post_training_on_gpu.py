"""DPO, GRPO and distillation run on a GPU, and learn there what the CPU learns."""

import functools

import pytest
import torch

from coterie.cluster.workers.worker import StageContext
from coterie.llm.models.model import adapter_weights, initialize_adapter
from coterie.training.sharded_state import trained_tensors
from tests.split import threads as agents
from tests.support.llm import post_training as plain
from tests.support.llm.chats import write
from tests.support.llm.post_training import peft

pytestmark = pytest.mark.slow

threads = plain.threads

AMPERE, TURING = 8, 7
TOLERANCES = {AMPERE: 0.05, TURING: 0.01}  # relative to the norm of the adapter's second matrices
LR, NUM_STEPS = 0.1, 2
OBJECTIVES = {
    "dpo": {},
    "grpo": plain.GRPO | {"max_lag": 0, "max_new_tokens": 3},
    "distillation": plain.DISTILLATION | {"max_lag": 0, "max_new_tokens": 3},
}


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    folder = tmp_path_factory.mktemp("post")
    for seed, name in enumerate(("base", "teacher")):
        plain.save_model(folder / name, seed=seed, num_hidden_layers=2, initializer_range=0.15)
    (folder / "rewards.py").write_text(plain.REWARDS)
    prompts = ({"prompt": f"{n}?", "limit": 130} for n in range(7))
    pairs = ({"prompt": f"{n}?", "chosen": "ab" * (1 + n), "rejected": f"a{n}"} for n in range(7))
    write(folder, *prompts, name="prompts.jsonl")
    write(folder, *pairs, name="pairs.jsonl")
    return folder


def plain_loss(root, objective, tolerance):
    """Return the loss on the CPU. It also checks what the generator and the teacher computed."""
    other = plain.load(root / ("teacher" if objective == "distillation" else "base"))

    def grpo(model, samples):
        for each in samples:
            own = plain.logprobs(model, each.examples[0])
            torch.testing.assert_close(each.inputs["sampled_L"], own, atol=tolerance, rtol=0)
        return plain.grpo_loss(model, samples, is_fresh=False)

    def distillation(model, samples):
        own, teacher = (
            torch.cat([plain.log_softmax(each, s.examples[0])[0] for s in samples])
            for each in (model, other)
        )
        return (teacher.exp() * (teacher - own)).sum(1).mean()

    return {"dpo": plain.dpo_loss(other), "grpo": grpo, "distillation": distillation}[objective]


@pytest.mark.parametrize("major", [AMPERE, TURING])
@pytest.mark.parametrize("objective", OBJECTIVES)
def test_a_gpu_learns_what_the_cpu_learns_from_the_same_samples(
    gpu,
    root,
    threads,
    monkeypatch,
    objective,
    major,
):
    gpu.configure(major=major)
    monkeypatch.setattr(agents, "StageContext", functools.partial(StageContext, device="cuda"))
    task = {objective: OBJECTIVES[objective], "precision": "auto"}
    optimizer = {"call": "torch.optim:SGD", "with": {"lr": LR}}
    with gpu.count() as counts:
        result = plain.train(root, task, optimizer=optimizer, until={"steps": NUM_STEPS})
    assert result.exit_code == 0, result.summary
    assert counts.launches

    config = peft.LoraConfig(r=2, lora_alpha=4, target_modules="all-linear")
    initialize_adapter(model := peft.get_peft_model(plain.load(root / "base"), config), 0)
    weights, loss_of = adapter_weights(model), plain_loss(root, objective, TOLERANCES[major])
    optimizer = torch.optim.SGD(weights.values(), LR)
    for number in range(1, NUM_STEPS + 1):
        loss_of(model, threads.steps[number]).backward()
        optimizer.step()
        optimizer.zero_grad()
    names, found = [n for n in weights if "lora_B" in n], trained_tensors(result.folder, NUM_STEPS)
    own, expected = (
        torch.cat([read(n).flatten() for n in names]) for read in (found.read, weights.get)
    )
    assert (own - expected).norm() < TOLERANCES[major] * expected.norm()
