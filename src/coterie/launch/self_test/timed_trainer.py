"""The process in which the self-test times the second of two epochs of Coterie or of TRL."""

from __future__ import annotations

import importlib
import json
import sys
from itertools import count
from pathlib import Path

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from coterie.errors import TrainingError
from coterie.launch.finetuning import Finetuning, write_job
from coterie.launch.jobs.finetune_settings import FinetuneSettings
from coterie.launch.start.choose_trainer import launch
from coterie.machine.compute.torch_device import device_time_s, has_bfloat16

MODEL = "model"
CHATS = "chats.jsonl"
FIGURES = "figures.json"
NUM_CHATS = 64
EPOCH_STEPS = NUM_CHATS // 8  # Both trainers take 8 chats in a step.


def with_coterie() -> None:
    """Write and train the job of `coterie finetune`."""
    # TRL neither saves nor evaluates during the timed steps either.
    keys = ["checkpoint_every_s=3600", "score_every=2"]
    settings = FinetuneSettings(epochs=2, validation=0, agents=1, changed_keys=keys)
    runs = Path("runs")
    path, prepared = write_job(MODEL, [CHATS], settings, runs, lambda *_: None)
    job = Finetuning.start(path, prepared, settings, runs, lambda *_: None).job
    result = launch(job, runs, None, lambda event: None)
    if result.exit_code:
        raise TrainingError(str(result.summary.get("error")))


def with_trl() -> None:
    """Fine-tune the same adapter. A card without bfloat16 needs `fp16`."""
    datasets, peft, trl = map(importlib.import_module, ("datasets", "peft", "trl"))
    options = {"num_train_epochs": 2, "save_strategy": "no", "fp16": not has_bfloat16("cuda")}
    trl.SFTTrainer(
        MODEL,
        trl.SFTConfig("trl", report_to="none", **options),
        train_dataset=datasets.Dataset.from_json(CHATS),
        peft_config=peft.LoraConfig(task_type="CAUSAL_LM", r=8, target_modules="all-linear"),
    ).train()


def main(trainer: str) -> None:
    """Write the mean time of a step and the peak memory."""
    steps = count(1)
    ends_s = []

    def note_step(*_: object) -> None:
        if next(steps) % EPOCH_STEPS == 0:  # Waiting for the GPU in each step would slow it down.
            ends_s.append(device_time_s())

    register_optimizer_step_post_hook(note_step)
    {"coterie": with_coterie, "trl": with_trl}[trainer]()
    step_s = (ends_s[1] - ends_s[0]) / EPOCH_STEPS
    figures = {"step_s": step_s, "peak_bytes": torch.cuda.max_memory_allocated()}
    Path(FIGURES).write_text(json.dumps(figures), encoding="ascii")


if __name__ == "__main__":
    main(*sys.argv[1:])
