"""Predictive maintenance: three unequal machines train a detector for worn bearings.

python examples/21_applications/predictive_maintenance.py [--small]

Each sample is 0.128 s of simulated vibration at 4 kHz. A shaft turns at 28 to 32 Hz, and each
impact makes the housing ring at 600 to 1,400 Hz. A damaged outer race causes 3.6 impacts per turn,
and a damaged inner race 5.4. A healthy machine has about as many impacts, but at random times.
"""

import functools
import sys

import torch
from sklearn.ensemble import RandomForestClassifier
from torch import nn
from torch.utils.data import TensorDataset

import coterie

RATE_HZ, LENGTH = 4000, 512
STRIKES_PER_TURN = torch.tensor([4.5, 3.6, 5.4])  # healthy, outer race, inner race


def recordings(num: int, seed: int) -> TensorDataset:
    """Simulate vibration signals, labelled with the state of the bearing."""
    generator = torch.Generator().manual_seed(seed)

    def between(low: float, high: float, length: int = 1) -> torch.Tensor:
        return low + (high - low) * torch.rand(num, length, generator=generator)

    states, time_s = torch.arange(num) % 3, torch.arange(LENGTH) / RATE_HZ
    turns = between(28, 32) * time_s + between(0, 1)
    strikes = turns * STRIKES_PER_TURN[states, None]
    regular = strikes.floor().diff(prepend=strikes[:, :1].floor())
    random = between(0, 1, LENGTH) < regular.mean(1, keepdim=True)
    impacts = torch.where(states[:, None] == 0, random, regular) * between(1.5, 5)
    ring = torch.exp(-700 * time_s) * torch.sin(2 * torch.pi * between(600, 1400) * time_s)
    ringing = torch.fft.irfft(torch.fft.rfft(impacts) * torch.fft.rfft(ring))
    hum = between(0.3, 1.5) * torch.sin(2 * torch.pi * turns)
    noise = torch.randn(num, LENGTH, generator=generator)
    return TensorDataset((ringing + hum + noise)[:, None], states)


def network() -> nn.Module:
    """Build a CNN whose first layer detects impacts and whose second detects their rhythm."""
    return nn.Sequential(
        *(nn.Conv1d(1, 16, 12), nn.ReLU(), nn.MaxPool1d(4), nn.BatchNorm1d(16)),
        *(nn.Conv1d(16, 16, 48), nn.ReLU(), nn.AdaptiveAvgPool1d(1), nn.Flatten()),
        *(nn.BatchNorm1d(16), nn.Linear(16, 3)),
    )


def accuracy(scores: torch.Tensor, states: torch.Tensor) -> float:
    return (scores.argmax(1) == states).double().mean().item()


def envelope_spectrum(signals: torch.Tensor) -> torch.Tensor:
    """Compute the classical features: the spectrum of the envelope in the resonance band."""
    is_in_band = (torch.fft.fftfreq(LENGTH, 1 / RATE_HZ) - 1000).abs() < 500
    power = torch.fft.ifft(torch.fft.fft(signals[:, 0]) * is_in_band).abs().square()
    return torch.fft.rfft(power).abs()[:, 1:64] / power.sum(1, keepdim=True)


def main(is_small: bool) -> dict[str, float]:
    """Return the test accuracy of each method."""
    train = functools.partial(recordings, num=800 if is_small else 12_000, seed=0)
    test = functools.partial(recordings, num=300 if is_small else 3000, seed=1)
    result = coterie.train(
        coterie.Supervised("bearings", network, train, test, metrics={"accuracy": accuracy}),
        functools.partial(torch.optim.AdamW, lr=0.005),
        batch=128,
        until={"epochs": 6},
        scheduler=functools.partial(torch.optim.lr_scheduler.CosineAnnealingLR, T_max=6),
        # With real machines, use {"local": 1, "remote": 2} and set `listen`.
        agents=1 if is_small else {"speeds": [4, 2, 1], "use_all": True},
    )
    (signals, states), (new_signals, new_states) = train().tensors, test().tensors
    forest = RandomForestClassifier(10 if is_small else 100, random_state=0)
    forest.fit(envelope_spectrum(signals), states)
    return {
        "forest on envelope spectra": forest.score(envelope_spectrum(new_signals), new_states),
        "network on the raw signal": result.summary["metrics"]["accuracy"],
    }


if __name__ == "__main__":
    for method, value in main("--small" in sys.argv).items():
        print(f"{method:<27} accuracy {value:.3f}")
