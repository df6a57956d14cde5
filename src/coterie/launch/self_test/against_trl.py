"""Compares `coterie finetune` with TRL's `SFTTrainer` on a GPU, both with their defaults.

A step's time depends only on shapes, so the weights and the words of the chats are random.
"""

from __future__ import annotations

import json
import os
import random
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch

from coterie.data.pretrained.whole_model import build_model
from coterie.errors import TrainingError
from coterie.launch.self_test import runs, timed_trainer
from coterie.launch.self_test.comparison import Outcome
from coterie.machine.compute.devices import gpu_environment, visible_gpus
from coterie.machine.compute.torch_device import device_free_bytes
from coterie.machine.dependencies.hub_kernels import VARIABLE, allows_hub_kernels
from coterie.machine.processes.child_process import describe_exit, start_process
from coterie.machine.processes.python_command import module_command

PACKAGES = ("transformers", "peft", "trl")
SIZES = ("vocab_size", "hidden_size", "intermediate_size", "num_hidden_layers")
HEADS = ("num_attention_heads", "num_key_value_heads")
# A quarter of Llama 3.2 3B has the same blocks, and takes 1.6 GB of the disk instead of 6.4 GB.
SHAPES = {"135M": (49152, 576, 1536, 30, 9, 3), "3B/4": (32064, 3072, 8192, 7, 24, 8)}
NEEDED_GIB = {"135M": 3, "3B/4": 7}
MAX_TURNS = 4
PROMPT_WORDS = (20, 100)
RESPONSE_WORDS = (20, 150)
TEMPLATE = (
    "{% for m in messages %}{{ 'w1 ' if m.role == 'user' else 'w2 ' }}{{ m.content }} </s> "
    "{% endfor %}{% if add_generation_prompt %}w2 {% endif %}"
)


def compare_speed(folder: Path, shape: str) -> Outcome:
    """Time LoRA on chats of mixed lengths. Only a failure of Coterie itself fails the check."""
    torch.cuda.empty_cache()
    if device_free_bytes("cuda") < NEEDED_GIB[shape] << 30:
        return True, f"not measured, because it needs {NEEDED_GIB[shape]} GiB of free GPU memory"
    with TemporaryDirectory(dir=folder) as name:
        place = Path(name)
        _save_model(place / timed_trainer.MODEL, shape)
        _save_chats(place / timed_trainer.CHATS)
        own = _measure(place, "coterie")
        detail = f"{own['step_s'] * 1e3:.0f} ms, peak memory {own['peak_bytes'] / 2**20:,.0f} MiB"
        try:
            peer = _measure(place, "trl")
        except TrainingError:
            return True, f"{detail}; TRL has failed, and may lack a C compiler or memory"
    speedup = peer["step_s"] / own["step_s"]
    memory = own["peak_bytes"] / peer["peak_bytes"]
    return True, f"{detail} ({speedup:.2f} times as fast as TRL, in {memory:.2f} times its memory)"


def _save_model(folder: Path, shape: str) -> None:
    import transformers

    library: Any = transformers
    tokenizer = runs.word_tokenizer()
    tokenizer.chat_template = TEMPLATE
    tokenizer.save_pretrained(folder)
    sizes = dict(zip((*SIZES, *HEADS), SHAPES[shape], strict=True))
    config = library.LlamaConfig(
        **sizes, tie_word_embeddings=True, eos_token_id=tokenizer.eos_token_id
    )
    build_model(library.AutoModelForCausalLM, config, dtype=torch.bfloat16).save_pretrained(folder)


def _save_chats(path: Path) -> None:
    draw = random.Random(0)

    def message(role: str, lengths: tuple[int, int]) -> dict[str, str]:
        numbers = draw.choices(range(3, runs.NUM_WORDS - 1), k=draw.randint(*lengths))
        return {"role": role, "content": " ".join(f"w{number}" for number in numbers)}

    with path.open("w", encoding="ascii") as file:
        for _ in range(timed_trainer.NUM_CHATS):
            messages = []
            for _ in range(draw.randint(1, MAX_TURNS)):
                messages += [message("user", PROMPT_WORDS), message("assistant", RESPONSE_WORDS)]
            print(json.dumps({"messages": messages}), file=file)


def _measure(folder: Path, trainer: str) -> dict[str, float]:
    """Return the figures of a trainer, which runs in a process of its own."""
    # With several visible GPUs, TRL would use them all.
    variables = os.environ | gpu_environment(visible_gpus()[:1])
    variables[VARIABLE] = "YES" if allows_hub_kernels() else "NO"
    variables["HF_HUB_DISABLE_TELEMETRY"] = "1"
    variables["HF_DATASETS_CACHE"] = str(folder / "datasets")
    options: dict[str, Any] = {"cwd": folder, "env": variables, "stdout": subprocess.DEVNULL}
    command = module_command(timed_trainer.__name__, trainer)
    child = start_process(command, stops_with_parent=True, stderr=subprocess.PIPE, **options)
    errors = child.communicate()[1].decode(errors="replace")
    if child.returncode:
        error = TrainingError(f"Fine-tuning has failed ({describe_exit(child.returncode)}).")
        error.add_note(errors)
        raise error
    figures: dict[str, float] = json.loads((folder / timed_trainer.FIGURES).read_bytes())
    return figures
