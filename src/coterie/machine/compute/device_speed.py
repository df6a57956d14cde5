"""Measures the speed of a device without a model."""

from __future__ import annotations

import sys
from collections.abc import Callable

import torch

from coterie.machine.compute.devices import find_devices
from coterie.machine.compute.precision import tuned_dtype
from coterie.machine.compute.torch_device import device_time_s

MEASURE_S = 0.4  # spans several periods of a CPU quota
WEIGHT_SHAPE = (8, 1024, 2048)  # 67 MB, which exceeds most caches
CPU_TOKENS = 128
GPU_TOKENS = 2048


def measure_speed(device: str) -> tuple[float, float]:
    """Return the operations per second on many tokens, and the bytes read per second on one."""
    flops_per_s = measure_flops(device, MEASURE_S)
    weights = torch.full(WEIGHT_SHAPE, 0.01, device=device).flatten(0, 1)
    token = torch.ones(WEIGHT_SHAPE[-1], device=device)
    return flops_per_s, weights.nbytes * _calls_per_s(lambda: weights @ token, MEASURE_S)


def measure_each_device(kind: str, num_devices: int) -> list[tuple[float, float]]:
    """Return `measure_speed` for each of the first usable devices."""
    if num_devices == 1:
        return [measure_speed(kind)]
    speeds = []
    for index in find_devices().indices[:num_devices]:
        with torch.cuda.device(index):
            speeds.append(measure_speed(kind))
    return speeds


def measure_flops(device: str, duration_s: float) -> float:
    """Return the operations per second of a matrix product.

    A GPU is measured in 16 bits, because float32 would leave its tensor cores idle.
    """
    weights = torch.full(WEIGHT_SHAPE[1:], 0.01, dtype=tuned_dtype("auto", device), device=device)
    num_tokens = CPU_TOKENS if device == "cpu" else GPU_TOKENS
    inputs = weights.new_ones(num_tokens, WEIGHT_SHAPE[-1])
    return 2 * num_tokens * weights.numel() * _calls_per_s(lambda: inputs @ weights.T, duration_s)


def _calls_per_s(call: Callable[[], object], duration_s: float) -> float:
    call()
    num_calls = 0
    began_s = device_time_s()
    while not num_calls or device_time_s() < began_s + duration_s:
        for _ in range(1 + num_calls // 8):  # Waiting for a fast GPU takes as long as a call.
            call()
            num_calls += 1
    return num_calls / (device_time_s() - began_s)


if __name__ == "__main__":
    torch.set_num_threads(int(sys.argv[2]))
    print(f"\n{measure_flops(sys.argv[1], MEASURE_S)}")
