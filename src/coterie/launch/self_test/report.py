"""Runs the checks of the self-test, and reports their results."""

from __future__ import annotations

import io
import platform
import re
import tempfile
from collections.abc import Callable
from contextlib import redirect_stderr
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import torch

import coterie
from coterie.config.installed import require_package
from coterie.errors import JobError
from coterie.launch.self_test import costs, layers, runs
from coterie.launch.self_test.comparison import Check
from coterie.launch.self_test.privacy import anonymize, private_words
from coterie.launch.self_test.setup import LANGUAGE_PACKAGES, describe_setup, find_model
from coterie.machine.devices import INSTALL_PAGE, device_notice
from coterie.machine.precision import dtype_name, tuned_dtype
from coterie.machine.torch_device import best_device

MAX_DETAIL = 300  # characters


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
    """The results of all checks, and the setup on which they ran, without private data."""

    device: str
    system: str
    checks: tuple[CheckResult, ...]
    precision: str = "float32"  # of language models
    notice: tuple[str, ...] = ()  # It names the device, and any GPU that cannot be used.
    setup: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()  # about slow paths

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
        warnings = (f"warning: {text}" for text in self.warnings)
        return [*self.notice, self.system, *self.setup, *precision, *rows, *warnings, verdict]

    def markdown(self) -> str:
        """Return the report in a form that can be pasted into a bug report."""
        return "\n".join(
            ["### coterie doctor --self-test", "", "````text", *self.lines(), "````\n"]
        )


def run_self_test(
    on_start: Callable[[str], object] = lambda name: None, model: str | None = None
) -> SelfTestReport:
    """Run all checks on the device that agents would use. `on_start` receives each one's name.

    `model` names a pretrained language model, which replaces the tiny random one.
    """
    device = best_device()
    pretrained, description = find_model(model) if model else (None, "a tiny random Llama")
    words = [*private_words(), *re.findall(r"[^\\/]*\w[^\\/]*", model or "")]
    results = []
    with tempfile.TemporaryDirectory(prefix="coterie-", ignore_cleanup_errors=True) as folder:
        trial = runs.Trial(Path(folder), device, pretrained)
        for name, (check, packages) in all_checks(trial).items():
            on_start(name)
            result = _run(name, check, packages)
            if not (result.passed or result.skipped):  # Only errors can quote private data.
                result = replace(result, detail=anonymize(result.detail, words)[:MAX_DETAIL])
            results.append(result)
    system = (
        f"Coterie {coterie.__version__}, PyTorch {torch.__version__}, Python "
        f"{platform.python_version()}, {platform.system()} {platform.machine()}"
    )
    precision = dtype_name(tuned_dtype("auto", device))
    names, *problems = device_notice()  # A problem quotes PyTorch.
    hidden = (anonymize(each, words, kept=INSTALL_PAGE) for each in problems)
    notice = (names, *hidden)
    setup = (*describe_setup(device), f"Language model: {description}")
    warnings = tuple(dict.fromkeys(trial.warnings))
    return SelfTestReport(device, system, tuple(results), precision, notice, setup, warnings)


def all_checks(trial: runs.Trial) -> dict[str, tuple[Check, tuple[str, ...]]]:
    """Return each check with the optional packages that it needs."""
    device = trial.device
    return {
        **{name: (check, ()) for name, check in layers.checks(device).items()},
        "two agents": (trial.train_on_two_agents, ()),
        "fine-tuning": (trial.fine_tune, LANGUAGE_PACKAGES),
        "generation": (trial.generate, LANGUAGE_PACKAGES),
        "generation in 4 bits": (trial.generate_in_4_bits, LANGUAGE_PACKAGES),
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
        return CheckResult(name, False, f"{type(error).__name__}: {error}")
