"""Runs the checks of the self-test, and reports their results."""

from __future__ import annotations

import os
import platform
import re
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import asdict, dataclass, replace
from itertools import groupby
from pathlib import Path
from typing import Any

import torch

import coterie
from coterie.launch.self_test.checks import all_checks
from coterie.launch.self_test.privacy import anonymize, private_words, shorten_frames
from coterie.launch.self_test.runs import Trial
from coterie.launch.self_test.setup import describe_setup, find_model
from coterie.launch.self_test.supervision import run_in_child
from coterie.machine.compute.devices import (
    INSTALL_PAGE,
    device_notice,
    find_devices,
    gpu_environment,
    visible_gpus,
)
from coterie.machine.compute.torch_device import best_device
from coterie.machine.limits.resources import DEVICE_VARIABLE, requested_device

MAX_DETAIL = 300  # characters
MAX_TRACEBACK_LINES = 100
UNFINISHED = "the self-test has ended during this check"


@dataclass(frozen=True)
class CheckResult:
    """The result of one check."""

    name: str
    passed: bool
    detail: str
    skipped: bool = False
    gpu: str = ""
    precision: str = ""  # of language models on that GPU
    traceback: str = ""
    warnings: Sequence[str] = ()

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
        failed = [check for check in self.checks if not (check.passed or check.skipped)]
        if [check.detail for check in failed] == [UNFINISHED]:
            verdict = "The self-test has not finished. If you did not stop it, update the driver."
        elif failed:
            verdict = f"Training on {self.device} failed the test. Update PyTorch"
            on_cpu = " and the driver, or set COTERIE_DEVICE=cpu to train on the CPU."
            verdict += "." if self.device == "cpu" else on_cpu
            if len({check.gpu for check in self.checks}) > 1:
                mask = "ZE_AFFINITY_MASK" if self.device == "xpu" else "CUDA_VISIBLE_DEVICES"
                verdict += f" If only some GPUs fail, list the others in {mask}."
        elif self.device == "cpu":
            verdict = "Training works on the CPU. No GPU is in use, so none was tested."
        else:
            verdict = f"Training on {self.device} agrees with the CPU."
        rows = []
        for gpu, group in groupby(self.checks, lambda check: check.gpu):
            checks = [*group]
            if gpu:
                precision = max(check.precision for check in checks)
                rows.append(f"{gpu}, with language models in {precision}" if precision else gpu)
            rows += [check.line() for check in checks]
        warnings = (f"warning: {text}" for text in self.warnings)
        return [*self.notice, self.system, *self.setup, *rows, *warnings, verdict]

    def markdown(self) -> str:
        """Return the report in a form that can be pasted into a bug report."""
        blocks = {"\n".join(self.lines()): "### coterie doctor --self-test"}
        for check in self.checks:
            if check.traceback:
                blocks.setdefault(check.traceback, f"#### {check.name} on {check.gpu or 'the CPU'}")
        return "\n".join(f"{title}\n\n````text\n{text}\n````\n" for text, title in blocks.items())

    def with_check(self, check: CheckResult) -> SelfTestReport:
        checks = (*self.checks, check)
        precision = next((each.precision for each in checks if each.precision), self.precision)
        warnings = tuple(dict.fromkeys([*self.warnings, *check.warnings]))
        return replace(self, checks=checks, precision=precision, warnings=warnings)


def run_self_test(
    on_start: Callable[[str], object] = lambda name: None,
    model: str | None = None,
    save: Callable[[SelfTestReport], object] = lambda report: None,
) -> SelfTestReport:
    """Run all checks on every usable GPU, or on the CPU if there is none.

    Args:
        on_start: Receives the name of each check.
        model: A pretrained language model, which replaces the tiny random one.
        save: Receives the report before each check and at the end, in case the machine freezes.
    """
    device = find_devices().kind
    if requested_device() not in ("", device):
        device = best_device()  # It refuses a device that is not available.
    pretrained, description = find_model(model) if model else (None, "a tiny random Llama")
    words = [*private_words(), *re.findall(r"[^\\/]*\w[^\\/]*", model or "")]
    system = (
        f"Coterie {coterie.__version__}, PyTorch {torch.__version__}, Python "
        f"{platform.python_version()}, {platform.system()} {platform.machine()}"
    )
    names, *problems = device_notice()  # A problem quotes PyTorch.
    notice = (names, *(anonymize(each, words, kept=INSTALL_PAGE) for each in problems))
    setup = (*describe_setup(device), f"Language model: {description}")
    report = SelfTestReport(device, system, (), notice=notice, setup=setup)

    def begin(name: str, gpu: str) -> None:
        save(report.with_check(CheckResult(name, False, UNFINISHED, gpu=gpu)))
        on_start(f"{name} on {gpu}" if gpu else name)

    for gpu, selection in _selections().items():
        waiting = [*all_checks(Trial(Path(), device))]
        if waiting:
            begin(waiting[0], gpu)
        while waiting:
            # With the variable, a GPU that has disappeared is not replaced by the CPU.
            variables = {**selection, DEVICE_VARIABLE: device}
            with closing(run_in_child([*waiting], variables, pretrained)) as results:
                for fields in results:
                    report = report.with_check(_publishable(CheckResult(**fields, gpu=gpu), words))
                    if waiting := waiting[1:]:
                        begin(waiting[0], gpu)
    save(report)
    return report


def _selections() -> dict[str, dict[str, str]]:
    """Return each GPU's title, with the variables that make it the first one of a process."""
    devices = find_devices()
    selections = {}
    for number, (index, gpu) in enumerate(zip(devices.indices, devices.gpus, strict=True)):
        variables = {}
        if names := visible_gpus():  # The checks with two agents also use the next GPU.
            variables = gpu_environment([*names[number:], *names[:number]][:2])
        elif devices.kind == "xpu":
            mask = os.environ.get("ZE_AFFINITY_MASK")
            variables = {"ZE_AFFINITY_MASK": mask.split(",")[index] if mask else str(index)}
        selections[f"GPU {index}: {gpu.describe()} {gpu.architecture}".strip()] = variables
    return selections or {"": {}}


def _publishable(result: CheckResult, words: Sequence[str]) -> CheckResult:
    if result.passed or result.skipped:  # Only errors can quote private data.
        return result
    lines = anonymize(shorten_frames(result.traceback), words).strip().splitlines()
    traceback = "\n".join(line[:MAX_DETAIL] for line in lines[-MAX_TRACEBACK_LINES:])
    return replace(result, detail=anonymize(result.detail, words)[:MAX_DETAIL], traceback=traceback)
