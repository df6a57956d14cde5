"""Seventeen tasks whose settings are common defaults. No learning rate was tuned for its task."""

from __future__ import annotations

import math
from dataclasses import dataclass
from pkgutil import resolve_name
from typing import Any

from benchmarks import ROOT

MODELS = "benchmarks.quality.models"
DATA = "benchmarks.quality.datasets"
TINY = "benchmarks.pace.real_tasks"
CLASS_LOSS = "torch.nn.functional:cross_entropy"
TOKEN_LOSS = "benchmarks.common.shakespeare:loss"
COSINE = f"{TINY}:warmup_cosine"


@dataclass(frozen=True)
class Task:
    """A job, whose parts are named as in a job file."""

    model: str
    data: str
    batch: int
    epochs: int
    optimizer: str
    options: dict[str, Any]
    schedule: str = COSINE
    loss: str = CLASS_LOSS
    is_costly: bool = False  # whether it gets three seeds instead of five

    @property
    def num_steps(self) -> int:
        return self.epochs * math.ceil(len(resolve_name(self.data)("train")) / self.batch)

    def job(self, seed: int) -> dict[str, Any]:
        data = {part: {"call": self.data, "with": {"part": part}} for part in ("train", "test")}
        schedule = {"call": self.schedule, "with": {"num_steps": self.num_steps}, "every": "step"}
        return {
            "name": "quality",
            "root": str(ROOT),
            "task": {"kind": "supervised", "model": self.model, "loss": self.loss, **data},
            "optimizer": {"call": f"torch.optim:{self.optimizer}", "with": self.options},
            "scheduler": schedule,
            "batch": self.batch,
            "seed": seed,
            "until": {"epochs": self.epochs},
            "score_every": self.epochs,
        }


# The rules of `auto` were developed on these tasks.
TUNING_TASKS = {
    "adam-low": Task(f"{MODELS}:mlp", f"{DATA}:digits", 64, 3, "AdamW", {"lr": 3e-4}),
    "sgd-low": Task(f"{MODELS}:mlp", f"{DATA}:digits", 64, 3, "SGD", {"lr": 0.01, "momentum": 0.9}),
    "short": Task(f"{MODELS}:mlp", f"{DATA}:digits", 256, 2, "AdamW", {"lr": 1e-3}),
    "adam-high": Task(
        f"{MODELS}:narrow_mlp", f"{TINY}:clothes", 128, 3, "Adam", {"lr": 0.01}, f"{MODELS}:linear"
    ),
    "factors": Task(
        *(f"{MODELS}:Factors", f"{DATA}:ratings", 256, 4, "Adam", {"lr": 5e-3}),
        loss="torch.nn.functional:mse_loss",
    ),
    "cnn": Task(
        *(f"{MODELS}:padded_cnn", f"{TINY}:clothes", 128, 2, "SGD"),
        options={"lr": 0.1, "momentum": 0.9, "nesterov": True, "weight_decay": 5e-4},
    ),
    "lstm": Task(f"{MODELS}:Lstm", f"{TINY}:plays", 32, 4, "Adam", {"lr": 2e-3}, loss=TOKEN_LOSS),
    "lora": Task(
        *(f"{MODELS}:lora_tagger", f"{DATA}:punctuation", 16, 2, "AdamW", {"lr": 5e-4}),
        schedule=f"{MODELS}:linear",
        loss=TOKEN_LOSS,
        is_costly=True,
    ),
    "transformer": Task(
        *(f"{TINY}:Transformer", f"{TINY}:plays", 32, 4, "AdamW"),
        options={"lr": 1e-3, "betas": [0.9, 0.99], "weight_decay": 0.1},
        loss=TOKEN_LOSS,
    ),
    "overfit": Task(f"{MODELS}:narrow_mlp", f"{DATA}:few_digits", 64, 30, "Adam", {"lr": 2e-3}),
    "plain-sgd": Task(
        f"{MODELS}:narrow_mlp", f"{TINY}:clothes", 128, 4, "SGD", {"lr": 0.1}, f"{MODELS}:stairs"
    ),
    "large-batch": Task(
        f"{MODELS}:narrow_mlp", f"{TINY}:clothes", 512, 8, "SGD", {"lr": 0.05, "momentum": 0.9}
    ),
    "lstm-sgd": Task(
        *(f"{MODELS}:Lstm", f"{TINY}:plays", 32, 3, "SGD", {"lr": 0.3, "momentum": 0.9}),
        loss=TOKEN_LOSS,
    ),
}
# No rule was changed to suit these. If one is, move that task above, and add a new one here.
HELD_OUT_TASKS = {
    "table": Task(
        f"{MODELS}:TableNetwork", f"{DATA}:census", 128, 3, "Adam", {}, f"{MODELS}:constant"
    ),
    "cnn-adam": Task(f"{TINY}:cnn", f"{TINY}:clothes", 128, 1, "Adam", {}, f"{MODELS}:stairs"),
    "one-cycle": Task(
        *(f"{TINY}:Transformer", f"{TINY}:plays", 32, 3, "AdamW", {"lr": 3e-3}),
        schedule=f"{MODELS}:one_cycle",
        loss=TOKEN_LOSS,
    ),
    "encoder": Task(
        *(f"{MODELS}:full_tagger", f"{DATA}:punctuation", 16, 2, "AdamW", {"lr": 5e-5}),
        schedule=f"{MODELS}:linear",
        loss=TOKEN_LOSS,
        is_costly=True,
    ),
}
TASKS = TUNING_TASKS | HELD_OUT_TASKS
