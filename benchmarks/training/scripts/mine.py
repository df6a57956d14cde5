"""The model and dataset that the scripts in this folder train.

The model has the size of nanoGPT's CPU example: 4 layers, 4 heads, a width of 128 and a context of
64
characters. If OWN_LOOP_METER names a folder, the dataset logs every fetch there, so that unmodified
scripts can be measured.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import time
from collections.abc import Sequence
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

sys.path.insert(0, str(Path(__file__).resolve().parents[3]))
from benchmarks.common import shakespeare

shakespeare.WINDOW, shakespeare.WIDTH = 64, 128
NUM_TRAIN = 48_000  # 500 steps per epoch


class Net(shakespeare.Transformer):
    """The transformer with its class dimension second, as `cross_entropy` expects."""

    def forward(self, x_BT: Tensor) -> Tensor:
        return super().forward(x_BT).transpose(1, 2)


def net() -> nn.Module:
    torch.manual_seed(0)
    return Net()


class Metered(TensorDataset):
    def __init__(self, *tensors: Tensor) -> None:
        super().__init__(*tensors)
        folder = os.environ.get("OWN_LOOP_METER")
        self._meter = open(Path(folder) / f"{os.getpid()}.jsonl", "a") if folder else None  # noqa: SIM115

    def __getitems__(self, indices: Sequence[int]) -> list[tuple[Tensor, ...]]:
        # Other threads fetch only for profiling, which is not part of the loop.
        if self._meter and threading.current_thread() is threading.main_thread():
            told = {"time_s": time.monotonic(), "cpu_s": time.process_time()}
            rank = int(os.environ.get("RANK", "0"))
            self._meter.write(json.dumps({**told, "rank": rank, "num": len(indices)}) + "\n")
            self._meter.flush()
        return [self[i] for i in indices]


def _train_set() -> Metered:
    text = shakespeare.encoded()
    return Metered(*shakespeare.windows(text[: len(text) * 9 // 10], NUM_TRAIN).tensors)


dataset = _train_set()
