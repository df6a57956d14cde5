"""Three tiny tasks with real gradients, as callables that a job file can name.

Shape suffixes: B is the number of samples, T of characters in a window, and D is the width.
"""

from __future__ import annotations

import functools
import json
import math
import os
import time
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from benchmarks import ROOT
from benchmarks.common import images, shakespeare
from benchmarks.common.data import GSM8K, data_file
from benchmarks.pace.device import FIXED_FRACTION

WIDTH = 32
NUM_BLOCKS = 2
NUM_HEADS = 2
NUM_CHARS = 96  # printable ASCII, and one code for all other characters
RANK = 4
NUM_TEST_WINDOWS = 512
PRETRAINING_STEPS = 2000
WARMUP_FRACTION = 0.03


def cnn() -> nn.Module:
    return nn.Sequential(
        *(nn.Conv2d(1, 16, 4, stride=4, bias=False), nn.BatchNorm2d(16), nn.ReLU()),
        *(nn.Conv2d(16, 32, 3, stride=2, bias=False), nn.BatchNorm2d(32), nn.ReLU()),
        *(nn.Flatten(), nn.Linear(32 * 3 * 3, images.NUM_CLASSES)),
    )


@functools.cache
def clothes(part: str) -> TensorDataset:
    """Return the `train` or `test` images of Fashion-MNIST."""
    pixels, labels = getattr(images.clothes(), part).parts()
    return TensorDataset(pixels / 255, labels)


class Block(nn.Module):
    """A pre-norm transformer block with causal attention."""

    def __init__(self) -> None:
        super().__init__()
        self.attention_norm = nn.LayerNorm(WIDTH)
        self.qkv = nn.Linear(WIDTH, 3 * WIDTH)
        self.out = nn.Linear(WIDTH, WIDTH)
        self.mlp_norm = nn.LayerNorm(WIDTH)
        self.up = nn.Linear(WIDTH, 2 * WIDTH)
        self.down = nn.Linear(2 * WIDTH, WIDTH)

    def forward(self, x_BTD: Tensor) -> Tensor:
        heads = self.qkv(self.attention_norm(x_BTD)).unflatten(-1, (3, NUM_HEADS, -1))
        q, k, v = heads.permute(2, 0, 3, 1, 4)
        attended = F.scaled_dot_product_attention(q, k, v, is_causal=True)
        x_BTD = x_BTD + self.out(attended.transpose(1, 2).flatten(2))
        mixed_BTD: Tensor = self.down(self.up(self.mlp_norm(x_BTD)).relu())
        return x_BTD + mixed_BTD


class Transformer(nn.Module):
    """A decoder-only transformer that predicts the next character."""

    def __init__(self) -> None:
        super().__init__()
        self.characters = nn.Embedding(NUM_CHARS, WIDTH)
        self.positions = nn.Parameter(torch.randn(shakespeare.WINDOW, WIDTH))
        self.blocks = nn.Sequential(*(Block() for _ in range(NUM_BLOCKS)))
        self.norm = nn.LayerNorm(WIDTH)
        self.head = nn.Linear(WIDTH, NUM_CHARS)

    def forward(self, x_BT: Tensor) -> Tensor:
        logits: Tensor = self.head(self.norm(self.blocks(self.characters(x_BT) + self.positions)))
        return logits


class LoraLinear(nn.Module):
    """A frozen linear layer with a trainable update of low rank."""

    def __init__(self, base: nn.Linear) -> None:
        super().__init__()
        self.base = base
        self.a = nn.Parameter(torch.randn(RANK, base.in_features) / (3 * base.in_features) ** 0.5)
        self.b = nn.Parameter(torch.zeros(base.out_features, RANK))

    def forward(self, x_BTD: Tensor) -> Tensor:
        return F.linear(x_BTD, self.base.weight.addmm(self.b, self.a), self.base.bias)


def lora() -> nn.Module:
    """Freeze the pretrained transformer, and add an adapter to each linear layer."""
    model = Transformer()
    model.load_state_dict(torch.load(_pretrained_file(), weights_only=True))
    model.requires_grad_(False)
    for parent in list(model.modules()):
        for name, child in list(parent.named_children()):
            if isinstance(child, nn.Linear):
                setattr(parent, name, LoraLinear(child))
    return model


def paced(model: str, step_s: float, batch: int) -> nn.Module:
    """Return a model of this module that sleeps for as long as an accelerator would train."""

    def sleep(module: nn.Module, inputs: tuple[Tensor]) -> None:
        if module.training:
            time.sleep(step_s * (FIXED_FRACTION + (1 - FIXED_FRACTION) * len(inputs[0]) / batch))

    built: nn.Module = globals()[model]()
    built.register_forward_pre_hook(sleep)
    return built


def _pretrained_file() -> Path:
    path = ROOT / "build" / f"shakespeare-{NUM_BLOCKS}x{WIDTH}-{PRETRAINING_STEPS}.pt"
    if path.exists():
        return path
    with torch.random.fork_rng(devices=[]), torch.enable_grad():
        torch.manual_seed(0)
        model = Transformer()
        optimizer = torch.optim.Adam(model.parameters())
        schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.02, PRETRAINING_STEPS)
        for indices in torch.randint(len(plays("train")), (PRETRAINING_STEPS, 16)):
            inputs_BT, targets_BT = plays("train")[indices]
            optimizer.zero_grad()
            torch.autograd.backward(shakespeare.loss(model(inputs_BT), targets_BT))
            optimizer.step()
            schedule.step()
    path.parent.mkdir(exist_ok=True)
    partial = path.with_suffix(f".{os.getpid()}")
    torch.save(model.state_dict(), partial)
    return partial.replace(path)


@functools.cache
def plays(part: str) -> TensorDataset:
    """Return the `train` or `test` windows of Tiny Shakespeare."""
    path = data_file("tinyshakespeare/input.txt", shakespeare.SOURCE)
    return _windows(path.read_text(encoding="utf-8"), part, num_train=6000)


@functools.cache
def problems(part: str) -> TensorDataset:
    """Return the `train` or `test` windows of GSM8K's questions and answers."""
    with data_file("gsm8k/train.jsonl", GSM8K).open(encoding="utf-8") as lines:
        text = "".join("{question}\n{answer}\n".format(**json.loads(line)) for line in lines)
    return _windows(text, part, num_train=3600)


def _windows(text: str, part: str, num_train: int) -> TensorDataset:
    codes = torch.frombuffer(bytearray(text, "ascii", "ignore"), dtype=torch.uint8).long()
    codes = (codes - ord(" ") + 1).clamp(0, NUM_CHARS - 1)
    cut = len(codes) * 9 // 10
    if part == "train":
        return shakespeare.windows(codes[:cut], num_train)
    return shakespeare.windows(codes[cut:], NUM_TEST_WINDOWS)


def warmup_cosine(
    optimizer: torch.optim.Optimizer, num_steps: int
) -> torch.optim.lr_scheduler.LRScheduler:
    """Warm the learning rate up, and decay it to zero after `num_steps`."""

    def factor(step: int) -> float:
        warmup = min(1.0, (step + 1) / (WARMUP_FRACTION * num_steps))
        return warmup * (1 + math.cos(math.pi * min(1.0, step / num_steps))) / 2

    return torch.optim.lr_scheduler.LambdaLR(optimizer, factor)
