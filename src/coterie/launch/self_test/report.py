"""Runs the checks of the self-test, and reports their results."""

from __future__ import annotations

import io
import platform
import tempfile
from collections.abc import Callable
from contextlib import redirect_stderr
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import torch

import coterie
from coterie.config.installed import require_package
from coterie.errors import JobError
from coterie.launch.self_test import costs, layers, runs
from coterie.launch.self_test.comparison import Check
from coterie.machine.devices import device_notice
from coterie.machine.precision import dtype_name, tuned_dtype
from coterie.machine.torch_device import best_device

LANGUAGE_PACKAGES = ("transformers", "peft")


@dataclass(frozen=True)
class CheckResult:
    """The result of one check."""

    name: str
    passed: bool
    detail: str
    skipped: bool = False

    def line(self) -> str:
        """Return the result as a row of a table."""
        status = "skipped" if self.skipped else "ok" if self.passed else "FAILED"
        return f"{self.name:<28}{status:<9}{self.detail}"


@dataclass(frozen=True)
class SelfTestReport:
    """The results of all checks, and the setup on which they ran."""

    device: str
    system: str
    checks: tuple[CheckResult, ...]
    precision: str = "float32"  # of language models
    notice: tuple[str, ...] = ()  # It names the device, and any GPU that cannot be used.

    @property
    def is_healthy(self) -> bool:
        """Whether no check failed."""
        return all(check.passed or check.skipped for check in self.checks)

    def as_dict(self) -> dict[str, Any]:
        """Return the report as plain values for JSON."""
        return {"healthy": self.is_healthy, **asdict(self)}

    def lines(self) -> list[str]:
        """Return the report as lines of text."""
        if not self.is_healthy:
            verdict = f"Training on {self.device} failed the test. Update PyTorch"
            on_cpu = " and the driver, or set COTERIE_DEVICE=cpu to train on the CPU."
            verdict += "." if self.device == "cpu" else on_cpu
        elif self.device == "cpu":
            verdict = "Training works on the CPU. No GPU is in use, so none was tested."
        else:
            verdict = f"Training on {self.device} agrees with the CPU."
        precision = [] if self.device == "cpu" else [f"Language models use {self.precision}."]
        rows = (check.line() for check in self.checks)
        return [*self.notice, self.system, *precision, *rows, verdict]


def run_self_test(on_start: Callable[[str], object] = lambda name: None) -> SelfTestReport:
    """Run all checks on the device that agents would use. `on_start` receives each one's name."""
    device = best_device()
    results = []
    with tempfile.TemporaryDirectory(prefix="coterie-", ignore_cleanup_errors=True) as folder:
        for name, (check, packages) in all_checks(device, Path(folder)).items():
            on_start(name)
            results.append(_run(name, check, packages))
    system = (
        f"Coterie {coterie.__version__}, PyTorch {torch.__version__}, Python "
        f"{platform.python_version()}, {platform.system()} {platform.machine()}"
    )
    precision = dtype_name(tuned_dtype("auto", device))
    notice = tuple(device_notice())
    return SelfTestReport(device, system, tuple(results), precision, notice)


def all_checks(device: str, folder: Path) -> dict[str, tuple[Check, tuple[str, ...]]]:
    """Return each check with the optional packages that it needs."""
    trial = runs.Trial(folder, device)
    return {
        **{name: (check, ()) for name, check in layers.checks(device).items()},
        "two agents": (trial.train_on_two_agents, ()),
        "fine-tuning": (trial.fine_tune, LANGUAGE_PACKAGES),
        "generation": (trial.generate, LANGUAGE_PACKAGES),
        "split model": (trial.fine_tune_split, LANGUAGE_PACKAGES),
        "cost of a training step": (lambda: costs.of_training(device), ()),
        "cost of a LoRA step": (lambda: costs.of_fine_tuning(trial), LANGUAGE_PACKAGES),
        "cost of generation": (lambda: costs.of_generation(trial), LANGUAGE_PACKAGES),
    }


def _run(name: str, check: Check, packages: tuple[str, ...]) -> CheckResult:
    try:
        for package in packages:
            require_package(package, "this check")
    except JobError as error:
        return CheckResult(name, False, str(error), skipped=True)
    try:
        with redirect_stderr(io.StringIO()):  # Libraries print progress bars.
            return CheckResult(name, *check())
    except Exception as error:  # Backends raise many types, and the other checks should still run.
        return CheckResult(name, False, f"{type(error).__name__}: {error!s:.300}")
