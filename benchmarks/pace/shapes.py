"""The sizes and step times of the workloads, and the settings of one run."""

from __future__ import annotations

import json
import math
from dataclasses import dataclass

CLASSES = tuple(f"class{number}" for number in range(10))
MAX_TOKENS = 256
TEXT_POSITIONS = 128  # for each text of the batch that `step_s` stands for
SIDES = ("plain", "loader", "ddp", "coterie", "coterie-local")
CELL_VARIABLE, SPEED_VARIABLE, LOG_VARIABLE = "PACE_CELL", "PACE_SPEED", "PACE_LOG"


@dataclass(frozen=True)
class Shape:
    """A workload. `step_s` is the time of a full batch, and `tensors` are its parameters' sizes."""

    step_s: float
    batch: int
    num_train: int
    tensors: tuple[int, ...]
    data: str
    side_pixels: int = 224
    is_real: bool = False  # whether a real network computes the gradients

    @property
    def image_bytes(self) -> int:
        return 3 * self.side_pixels**2


def _resnet18() -> tuple[int, ...]:
    sizes = [64 * 3 * 49, 64, 64]
    before = 64
    for width in (64, 64, 128, 128, 256, 256, 512, 512):
        sizes += [9 * before * width, width, width, 9 * width * width, width, width]
        if before != width:
            sizes += [before * width, width, width]
        before = width
    return (*sizes, 512 * 100, 100)


LORA = 32 * (11 * (8 * 4096,) + 3 * (8 * 11008,))  # rank 8 on all layers of Llama 7B
MLP = (64 * 512, 512, *4 * (512 * 512, 512), 512 * 10, 10)
MINI_LM = (30522 * 384, *6 * (*4 * (384 * 384, 384), *2 * (384 * 1536, 384)))
SHAPES = {
    "lora": Shape(1.0, 32, 512, LORA, "tokens"),
    "trainer": Shape(1.0, 32, 512, LORA, "tokens"),
    "resnet": Shape(0.06, 128, 25_600, _resnet18(), "pixels"),
    "small": Shape(0.005, 256, 256_000, MLP, "floats"),
    "texts": Shape(0.03, 32, 6_000, MINI_LM, "texts"),
    "texts-tiny": Shape(0.03, 32, 6_000, 4 * (64,), "texts"),
    "photos": Shape(0.06, 128, 20_000, _resnet18(), "photos"),
    "photos-tiny": Shape(0.06, 128, 2_000, 4 * (64,), "photos"),
    "photos-real": Shape(0.06, 128, 2_000, (), "photos", side_pixels=32, is_real=True),
}


def num_test(num_train: int) -> int:
    """Return the number of held-out samples that go with a training set."""
    return max(2 * len(CLASSES), num_train // 20)


@dataclass(frozen=True)
class Cell:
    """The settings of one run. `slowdown` stretches the times of accelerators and links alike."""

    shape: str
    side: str
    hosts: int
    num_train: int
    epochs: int
    mbit: float = 1000.0
    round_trip_ms: float = 0.0
    slowdown: float = 1.0
    speeds: tuple[float, ...] = (1.0,)  # of the hosts' accelerators in turn
    settings: tuple[str, ...] = ()  # of Coterie's job, as KEY=VALUE
    has_emulated_gpu: bool = False
    is_prepared: bool = False  # whether hosts with the photos have decoded them in an earlier run
    seed: int = 0
    shrink: int = 1  # divides parameters, pixels and link rates, so that transfers need less CPU

    @classmethod
    def from_json(cls, text: str) -> Cell:
        fields = json.loads(text)
        return cls(**fields | {key: tuple(fields[key]) for key in ("speeds", "settings")})

    @property
    def names(self) -> list[str]:
        return [f"host{number}" for number in range(self.hosts)]

    @property
    def side_pixels(self) -> int:
        shape = SHAPES[self.shape]
        return math.ceil(shape.side_pixels / (1 if shape.is_real else math.sqrt(self.shrink)))

    @property
    def is_coterie(self) -> bool:
        return self.side.startswith("coterie")
