"""Jobs for DPO, GRPO and distillation, and plain reference losses."""

from __future__ import annotations

import gc
from dataclasses import replace

import pytest
import torch
import torch.nn.functional as F

from coterie.config.job import parse_job
from coterie.launch.start.choose_trainer import launch
from coterie.llm.training_data.chat_examples import IGNORED
from coterie.split.training.learner import SplitLearner
from tests.split.threads import SLOW, use_threads
from tests.support.llm.chats import CHATML, byte_tokenizer, transformers, write

peft = pytest.importorskip("peft")

LR, NUM_STEPS = 0.5, 4
FAST = replace(SLOW, flops_per_s=1e9)
GRPO = {"rewards": ["rewards.py:share"], "group_size": 4, "max_new_tokens": 6}
DISTILLATION = {"teacher": "teacher", "max_new_tokens": 6, "top_k": 1000, "group_size": 2}
WITH_TOOLS = "{{ tools | tojson if tools else '' }}" + CHATML.replace(
    "<end>",
    "{% for c in m.tool_calls %}<tool_call>{{ {'name': c.function.name, 'arguments': "
    "c.function.arguments} | tojson }}</tool_call>{% endfor %}<end>",
)
REWARDS = """
import os, signal

def share(completion_ids, limit, **kwargs):
    return [sum(n < each for n in ids) / len(ids) for ids, each in zip(completion_ids, limit)]

def fragile(completion_ids, limit, trainer_state):
    signal.signal(signal.SIGALRM, signal.SIG_DFL)  # This works only in a main thread.
    if trainer_state.global_step == 2 and os.path.exists(__file__ + ".broken"):
        raise KeyError("oops")
    return share(completion_ids, limit)

def same(completions):
    return [1.0] * len(completions)

def turns(prompts, completions):
    assert prompts[0][0]["role"] == "user"
    return [len(each) for each in completions]

def falling(completions, trainer_state, **kwargs):
    return [-trainer_state.global_step] * len(completions)

def double(number: int) -> str:
    '''Double a number.

    Args:
        number: The number.
    '''
    return f"{2 * number}<end>"
"""


def save_model(folder, template=CHATML, seed=0, kind="Llama", **changes):
    tokenizer = byte_tokenizer(template)
    tokenizer.save_pretrained(folder)
    torch.manual_seed(seed)
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 3}
    sizes |= {"num_attention_heads": 2, "num_key_value_heads": 1, "initializer_range": 0.3}
    sizes |= {"vocab_size": len(tokenizer), "eos_token_id": tokenizer.eos_token_id}
    config = getattr(transformers, f"{kind}Config")(**sizes | changes)
    getattr(transformers, f"{kind}ForCausalLM")(config).save_pretrained(folder)


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    folder = tmp_path_factory.mktemp("post")
    save_model(folder / "base")
    save_model(folder / "teacher", seed=1, hidden_size=32)
    (folder / "rewards.py").write_text(REWARDS)
    write(folder, *({"prompt": f"{n}?", "limit": 100 + n} for n in range(7)), name="prompts.jsonl")
    pairs = ({"prompt": f"{n}?", "chosen": "ab" * (1 + n), "rejected": f"a{n}"} for n in range(7))
    write(folder, *pairs, name="pairs.jsonl")
    return folder


@pytest.fixture
def threads(monkeypatch):
    gc.freeze()
    agents = use_threads(monkeypatch)
    agents.machine, agents.steps, step = FAST, {}, SplitLearner.step

    def recorded(learner, taken):
        agents.steps[taken.number] = taken.samples
        return step(learner, taken)

    monkeypatch.setattr(SplitLearner, "step", recorded)
    yield agents
    gc.unfreeze()


def job_of(root, task, **keys):
    data = "pairs.jsonl" if "dpo" in task else "prompts.jsonl"
    spec = {"model": "base", "train": data, "lora": 2, "max_grad_norm": None}
    values = {
        "name": "run",
        "task": {"kind": "language_model", "precision": "float32", **spec, **task},
        "optimizer": {"call": "torch.optim:SGD", "with": {"lr": LR}},
        "batch": 3,
        "until": {"steps": NUM_STEPS},
        "agents": task.get("stages", 1),
        "root": str(root),
    }
    return parse_job(values | keys)


def train(root, task, resume=None, show=lambda event: None, **keys):
    return launch(job_of(root, task, **keys), root / "runs", resume, show)


def load(folder):
    return transformers.AutoModelForCausalLM.from_pretrained(folder)


def log_softmax(model, example, temperature=1):
    """Return the log-probabilities of all tokens at each label, and the labels."""
    ids, labels = (torch.from_numpy(example[key]) for key in ("input_ids", "labels"))
    is_label = labels[1:] != IGNORED
    logits = model(ids[None]).logits[0, :-1][is_label] / temperature
    return logits.log_softmax(1), labels[1:][is_label]


def logprobs(model, example, temperature=1):
    values, labels = log_softmax(model, example, temperature)
    return values.gather(1, labels[:, None])[:, 0]


def dpo_loss(reference):
    def loss(model, samples):
        ratios = [
            [(logprobs(model, e) - logprobs(reference, e).detach()).sum() for e in each.examples]
            for each in samples
        ]
        return -sum(F.logsigmoid(0.1 * (a - b)) for a, b in ratios) / len(samples)

    return loss


def grpo_loss(model, samples, is_fresh=True):
    total = 0
    for sample in samples:
        own, sampled = logprobs(model, sample.examples[0]), sample.inputs["sampled_L"]
        if is_fresh:
            torch.testing.assert_close(own, sampled, atol=1e-3, rtol=0)
        ratios, advantage = (own - sampled).exp(), sample.inputs["advantages_L"]
        total -= torch.min(
            ratios.clamp(max=4) * advantage, ratios.clamp(0.8, 1.28) * advantage
        ).sum()
    return total / sum(len(each.inputs["sampled_L"]) for each in samples)
