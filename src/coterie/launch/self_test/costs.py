"""Measures Coterie's time and peak memory against plain PyTorch or transformers."""

from __future__ import annotations

import gc
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.utils.data import TensorDataset

from coterie.data.pretrained.loading import load_tokenizer
from coterie.launch.self_test import runs
from coterie.launch.self_test.comparison import Outcome
from coterie.llm.generation.engine import Engine, EngineOptions
from coterie.llm.kernels.packed_matrix import packed_kernels
from coterie.machine.compute.device_speed import measure_speed
from coterie.machine.compute.precision import pretrained_dtype, training_dtype
from coterie.machine.compute.torch_device import device_time_s, used_bytes
from coterie.machine.dependencies.hub_kernels import without_hub_kernels
from coterie.serving.loading.load import load
from coterie.tasks.supervised import Supervised
from coterie.training.job_setup import setup_from_job
from coterie.training.learner import LearnerSetup, ModelLearner

NUM_TRIALS = 5  # The fastest one counts, because the first also loads kernels.
WIDTH = 1024
BATCH = 256
Step = Callable[[], object]


def of_training(device: str) -> Outcome:
    """Compare a step of a dense model, including the transfer of its batch."""
    data = TensorDataset(torch.ones(BATCH, WIDTH), torch.arange(BATCH) % WIDTH)

    def build() -> nn.Module:
        return nn.Sequential(*(m for _ in range(4) for m in (nn.Linear(WIDTH, WIDTH), nn.Tanh())))

    def with_coterie() -> Step:
        setup = LearnerSetup(
            Supervised("cost", build, data, data), torch.optim.AdamW, device=device
        )
        return partial(ModelLearner(setup).step, range(BATCH))

    def plain() -> Step:
        model = build().to(device)
        optimizer = torch.optim.AdamW(model.parameters())

        def step() -> None:
            inputs, labels = (each.to(device) for each in data[torch.arange(BATCH)])
            optimizer.zero_grad()
            torch.autograd.backward(nn.functional.cross_entropy(model(inputs), labels))
            optimizer.step()

        return step

    return _compare(with_coterie, plain, device, "PyTorch")


def of_fine_tuning(trial: runs.Trial) -> Outcome:
    """Compare a LoRA step on the same number of tokens, in the same precision."""
    import peft

    device = trial.device
    dtype = training_dtype("auto", trial.device)

    def with_coterie() -> Step:
        learner = ModelLearner(setup_from_job(trial.language_job(), device))
        return partial(learner.step, range(runs.BATCH))

    def plain() -> Step:
        config = peft.LoraConfig(r=runs.RANK, target_modules="all-linear")
        with without_hub_kernels():
            model = peft.get_peft_model(trial.load_base(dtype), config).train()
        trained = [each for each in model.parameters() if each.requires_grad]
        optimizer = torch.optim.SGD(trained, momentum=0.5)
        scaler = torch.amp.GradScaler(device, enabled=dtype == torch.float16)
        tokens = torch.ones(runs.BATCH, runs.EXAMPLE_WORDS, dtype=torch.long)

        def step() -> None:
            optimizer.zero_grad()
            with torch.autocast(device, dtype, enabled=dtype != torch.float32):
                inputs = tokens.to(device)
                loss = model(input_ids=inputs, labels=inputs, use_cache=False).loss
            torch.autograd.backward(scaler.scale(loss))
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(trained, 1.0)
            scaler.step(optimizer)
            scaler.update()

        return step

    return _compare(with_coterie, plain, device, "PEFT")


def of_generation(trial: runs.Trial) -> Outcome:
    """Compare the greedy responses to a batch of prompts, without the cache of shared prefixes."""

    def with_coterie() -> Step:
        options = EngineOptions(speculates=False)  # Both sides must compute the same passes.
        engine = Engine(load(trial.base), load_tokenizer(trial.base), options)

        def step() -> None:
            engine.reset()
            runs.generate(engine, trial.prompts)

        return step

    def plain() -> Step:
        model: Any = trial.load_base(pretrained_dtype("bfloat16", trial.device))
        rows = [torch.tensor(prompt) for prompt in trial.prompts]
        tokens = nn.utils.rnn.pad_sequence(rows, batch_first=True, padding_side="left")
        inputs = {
            "input_ids": tokens.to(trial.device),
            "attention_mask": (tokens > 0).to(trial.device),
        }
        lengths = dict.fromkeys(("min_new_tokens", "max_new_tokens"), runs.NEW_TOKENS)
        return partial(model.generate, **inputs, **lengths, do_sample=False, pad_token_id=0)

    return _compare(with_coterie, plain, trial.device, "transformers")


def of_chat(trial: runs.Trial) -> Outcome:
    """Measure one response in 4 bits, also on the CPU, whose compiled kernels may be faster."""
    kernels: set[str] = set()

    def build(device: str) -> Step:
        model = trial.load_in_4_bits(device)
        engine = Engine(model, load_tokenizer(trial.base), EngineOptions(speculates=False))
        kernels.update(packed_kernels([model]))
        return partial(runs.generate, engine, trial.prompts[:1])

    speeds = ", ".join(
        f"{runs.NEW_TOKENS / _measure(partial(build, device), device)[0]:.1f} tokens/s on {device}"
        for device in dict.fromkeys((trial.device, "cpu"))
    )
    return True, f"{speeds} (compiled CPU kernels: {', '.join(sorted(kernels)) or 'none'})"


def of_products(device: str) -> Outcome:
    """Measure the two speeds from which plans predict those of large models."""
    flops_per_s, bytes_per_s = measure_speed(device)
    return True, f"{flops_per_s / 1e12:.3g} TFLOP/s, {bytes_per_s / 1e9:.1f} GB/s"


def _compare(own: Callable[[], Step], plain: Callable[[], Step], device: str, name: str) -> Outcome:
    (own_s, own_bytes), (plain_s, plain_bytes) = _measure(own, device), _measure(plain, device)
    detail = f"{own_s * 1e3:.1f} ms ({own_s / plain_s:.2f} x {name})"
    if own_bytes and plain_bytes:
        detail += f", peak memory {own_bytes / 2**20:.1f} MiB ({own_bytes / plain_bytes:.2f} x)"
    return True, detail


def _measure(build: Callable[[], Step], device: str) -> tuple[float, int]:
    """Return the time of a step, and its peak memory with the model, or 0 if that is unknown."""
    backend = torch.get_device_module(device)
    has_peak = hasattr(backend, "reset_peak_memory_stats")  # Neither the CPU nor MPS records one.
    gc.collect()
    before_bytes = used_bytes(device)
    step = build()
    times_s = []
    if has_peak:
        backend.reset_peak_memory_stats()
    for _ in range(NUM_TRIALS):
        began_s = device_time_s()
        step()
        times_s.append(device_time_s() - began_s)
    return min(times_s), backend.max_memory_allocated() - before_bytes if has_peak else 0
