"""The model and dataset that the scripts in this folder train.

The model has the size of nanoGPT's CPU example: 4 layers, 4 heads, a width of 128 and a context of
64 characters. If OWN_LOOP_METER names a folder, the model logs every forward pass there, so that
unmodified scripts can be measured. The dataset cannot, because every agent may load a whole batch.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import time
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

sys.path.insert(0, str(Path(__file__).resolve().parents[3]))
from benchmarks.common import shakespeare

shakespeare.WINDOW, shakespeare.WIDTH = 64, 128
NUM_TRAIN = 48_000  # 500 steps per epoch


def _log_pass(num_samples: int) -> None:
    folder = os.environ.get("OWN_LOOP_METER")
    # Other threads call the model only for profiling, which is not part of the loop.
    if folder and threading.current_thread() is threading.main_thread():
        told = {"time_s": time.monotonic(), "cpu_s": time.process_time()}
        rank = int(os.environ.get("RANK", "0"))
        with open(Path(folder) / f"{os.getpid()}.jsonl", "a") as meter:
            meter.write(json.dumps({**told, "rank": rank, "num": num_samples}) + "\n")


class Net(shakespeare.Transformer):
    """The transformer with its class dimension second, as `cross_entropy` expects."""

    def forward(self, x_BT: Tensor) -> Tensor:
        _log_pass(len(x_BT))
        return super().forward(x_BT).transpose(1, 2)


def net() -> nn.Module:
    torch.manual_seed(0)
    return Net()


def _train_set() -> TensorDataset:
    text = shakespeare.encoded()
    return shakespeare.windows(text[: len(text) * 9 // 10], NUM_TRAIN)


dataset = _train_set()
