"""Trains a split language model, and compares the result with that of one device."""

from __future__ import annotations

import gc

import pytest
import torch

from coterie.config.job import parse_job
from coterie.launch.start.choose_trainer import launch
from coterie.runs.log.audit import audit
from coterie.runs.log.event_log import StoredEvents
from coterie.training.sharded_state import trained_tensors
from tests.split.threads import use_threads
from tests.support.llm.chats import byte_tokenizer, transformers, write

SCHEDULERS = "torch.optim.lr_scheduler"
ADAMW = {"call": "torch.optim:AdamW", "with": {"lr": 0.01, "eps": 1e-4}}
ONE_CYCLE = {
    "call": f"{SCHEDULERS}:OneCycleLR",
    "with": {"max_lr": 0.01, "total_steps": 9},
    "every": "step",
}


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    """A model with tied embeddings, and 11 training examples of different lengths."""
    folder, tokenizer = tmp_path_factory.mktemp("split"), byte_tokenizer(None)
    tokenizer.save_pretrained(folder / "base")
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 2}
    config = transformers.LlamaConfig(
        **sizes, vocab_size=len(tokenizer), num_hidden_layers=3, tie_word_embeddings=True
    )
    transformers.LlamaForCausalLM(config).save_pretrained(folder / "base")
    write(folder, *({"question": f"{n}?", "answer": "ab" * (1 + n)} for n in range(12)))
    return folder


def job_of(root, task=None, **keys):
    spec = {"model": "base", "train": "chats.jsonl", "lora": None, "max_grad_norm": 0.5}
    spec["evaluate_start"] = False  # Tests count the passes and evaluations of training.
    values = {
        "name": "run",
        "task": {"kind": "language_model", "precision": "float32", **spec, **(task or {})},
        "optimizer": ADAMW,
        "scheduler": ONE_CYCLE,
        "batch": 6,
        "until": {"epochs": 2},
        "agents": (task or {}).get("stages", 1),
        "root": str(root),
    }
    return parse_job(values | keys)


def train(root, task=None, resume=None, show=lambda event: None, **keys):
    return launch(job_of(root, task, **keys), root / "runs", resume, show)


def events_of(result, kind):
    return [e for e in StoredEvents(result.folder / "events.jsonl") if e["kind"] == kind]


def assert_same_run(found, expected):
    assert found.exit_code == 0, found.summary
    for step in ("best", expected.summary["steps"]):
        weights, wanted = (trained_tensors(run.folder, step) for run in (found, expected))
        assert wanted.index.keys() - weights.index.keys() <= {"lm_head.weight"}
        for name in weights.index:
            torch.testing.assert_close(weights.read(name), wanted.read(name), atol=2e-6, rtol=1e-5)
    assert found.summary["metrics"] == pytest.approx(expected.summary["metrics"], rel=1e-5)
    audited = audit(StoredEvents(found.folder / "events.jsonl"))
    assert (audited.epochs, audited.is_exact) == ((0, 1), True)


@pytest.fixture
def threads(monkeypatch):
    gc.freeze()  # Each shard that is loaded collects garbage, which would take most of the time.
    yield use_threads(monkeypatch)
    gc.unfreeze()
