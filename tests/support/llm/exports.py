"""Writes a run with a sharded checkpoint, and exports runs."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
import yaml
from typer.testing import CliRunner

from coterie.cli import app
from coterie.llm.models.model import adapter_weights, load_base
from coterie.llm.training.lora_targets import with_adapter
from coterie.runs.checkpoints import checkpoint
from coterie.training.sharded_state import ShardedState
from tests.support.llm.language_task import TOKENS, spec, tiny


def export(*arguments: str):
    return CliRunner().invoke(app, ["export", *arguments, "--to", "huggingface"])


RUN = Path("runs/split")


def write_run(architecture: str, lora: Any, bits: int | None = None) -> torch.Tensor:
    """Write a run with randomly changed weights in three shards, and return its logits."""
    tiny(architecture).bfloat16().save_pretrained("base")
    task = spec(lora=lora, bits=bits, model_version=1).with_plain_targets()
    model = with_adapter(load_base(task, "."), task.lora) if lora else load_base(task, ".")
    RUN.mkdir(parents=True)
    job = {"name": "split", "optimizer": "torch.optim:SGD", "batch": 1, "until": {"steps": 1}}
    (RUN / "job.yaml").write_text(yaml.safe_dump({**job, "task": task.model_dump()}))
    (RUN / "events.jsonl").touch()
    state = ShardedState.create(RUN)
    for number, (name, weight) in enumerate(adapter_weights(model).items()):
        state.add_weight(number % 3, name, weight.data.add_(0.1 * torch.randn_like(weight)))
    checkpoint.save(RUN, 1, state.files(), {})
    return model.eval()(TOKENS).logits
