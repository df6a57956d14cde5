"""The process that runs the self-test's checks on one device, and which a driver may crash."""

from __future__ import annotations

import faulthandler
import json
import sys
import traceback
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from coterie.config.installed import require_package
from coterie.errors import JobError
from coterie.launch.self_test import against_trl, costs, layers, runs
from coterie.launch.self_test.comparison import Check
from coterie.launch.self_test.setup import LANGUAGE_PACKAGES
from coterie.machine.compute.device_failure import has_device_failed
from coterie.machine.compute.precision import dtype_name, tuned_dtype
from coterie.machine.compute.torch_device import best_device


def all_checks(trial: runs.Trial) -> dict[str, tuple[Check, tuple[str, ...]]]:
    """Return each check with the optional packages that it needs."""
    device = trial.device
    checks: dict[str, tuple[Check, tuple[str, ...]]] = {
        **{name: (check, ()) for name, check in layers.checks(device).items()},
        "two agents": (trial.train_on_two_agents, ()),
        "fine-tuning": (trial.fine_tune, LANGUAGE_PACKAGES),
        "generation": (trial.generate, LANGUAGE_PACKAGES),
        "generation in 4 bits": (trial.generate_in_4_bits, LANGUAGE_PACKAGES),
        "split model": (trial.fine_tune_split, LANGUAGE_PACKAGES),
        "cost of a training step": (lambda: costs.of_training(device), ()),
        "cost of a LoRA step": (lambda: costs.of_fine_tuning(trial), LANGUAGE_PACKAGES),
        "cost of generation": (lambda: costs.of_generation(trial), LANGUAGE_PACKAGES),
        "speed of a chat in 4 bits": (lambda: costs.of_chat(trial), LANGUAGE_PACKAGES),
        "speed of the device": (lambda: costs.of_products(device), ()),
    }
    if device == "cuda":
        for shape in against_trl.SHAPES:
            compare = partial(against_trl.compare_speed, trial.folder, shape)
            checks[f"LoRA against TRL, {shape}"] = (compare, against_trl.PACKAGES)
    return checks


def run_checks(trial: runs.Trial, names: Sequence[str]) -> Iterator[dict[str, Any]]:
    """Yield the fields of each `CheckResult`, until an error has disabled the device."""
    checks = all_checks(trial)
    precision = dtype_name(tuned_dtype("auto", trial.device))
    for name in names:
        result = _run(*checks[name])
        yield {"name": name, "precision": precision, "warnings": [*trial.warnings], **result}
        trial.warnings.clear()
        if not result["passed"] and has_device_failed(trial.device):
            return


def _run(check: Check, packages: tuple[str, ...]) -> dict[str, Any]:
    try:
        for package in packages:
            require_package(package, "this check")
    except JobError as error:
        return {"passed": False, "detail": str(error), "skipped": True}
    try:
        passed, detail = check()
    except Exception as error:  # Backends raise many types, and the other checks should still run.
        detail = f"{type(error).__name__}: {error}"
        return {"passed": False, "detail": detail, "traceback": traceback.format_exc()}
    return {"passed": passed, "detail": detail}


def main(results: str, pretrained: str, *names: str) -> None:
    """Append a line of JSON to a file after each check."""
    faulthandler.enable(all_threads=False)
    trial = runs.Trial(
        Path(results).parent, best_device(), Path(pretrained) if pretrained else None
    )
    with Path(results).open("a", encoding="ascii") as file:
        for result in run_checks(trial, names):
            print(json.dumps(result), file=file, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
