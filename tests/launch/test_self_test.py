"""`coterie doctor --self-test` passes on a correct stand-in, and fails on a faulty one."""

from __future__ import annotations

import json

import pytest
import torch
from typer.testing import CliRunner

from coterie.cli import app
from coterie.launch.self_test import layers, report
from tests.support import stand_in_gpu as gpu

aten = torch.ops.aten


@pytest.fixture(autouse=True)
def _few_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave the runs and the costs to tests/gpu."""

    def only_layers(device, folder):
        return {name: (check, ()) for name, check in layers.checks(device).items()}

    monkeypatch.setattr(layers, "NUM_STEPS", 2)
    monkeypatch.setattr(report, "all_checks", only_layers)


def test_a_correct_device_passes() -> None:
    with gpu.stand_in_gpu("mps"):
        result = CliRunner().invoke(app, ["doctor", "--self-test"])
    assert result.exit_code == 0, result.output
    assert "Training on mps agrees with the CPU" in result.output


def test_the_report_says_when_no_gpu_was_tested(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COTERIE_DEVICE", "cpu")
    assert "none was tested" in report.run_self_test().lines()[-1]


def test_a_check_that_needs_an_extra_is_skipped_with_the_remedy(monkeypatch) -> None:
    monkeypatch.setattr("coterie.config.installed._is_installed", lambda package: False)
    checks = {"generation": (pytest.fail, report.LANGUAGE_PACKAGES)}
    monkeypatch.setattr(report, "all_checks", lambda *_: checks)
    result = CliRunner().invoke(app, ["doctor", "--self-test"])
    assert result.exit_code == 0
    assert "skipped" in result.output
    assert "pip install 'coterie[llm]'" in result.output


def test_wrong_and_missing_kernels_fail_the_checks_that_use_them() -> None:
    compute = gpu.compute

    def faulty(op, args, kwargs):
        is_on_gpu = args and isinstance(args[0], gpu.GpuTensor)
        if is_on_gpu and op is aten.native_layer_norm.default:
            raise NotImplementedError("no such kernel")
        result = compute(op, args, kwargs)
        if is_on_gpu and op is aten.tanh_backward.default:
            result.held.mul_(1.1)
        return result

    with gpu.stand_in_gpu("xpu") as patch:
        patch.setattr(gpu, "compute", faulty)
        result = CliRunner().invoke(app, ["doctor", "--self-test", "--json"])
    failed = {
        c["name"]: c["detail"] for c in json.loads(result.stdout)["checks"] if not c["passed"]
    }
    assert result.exit_code == 1
    assert failed.pop("convolution, BatchNorm").startswith("relative error")
    assert failed == {"attention, LayerNorm": "NotImplementedError: no such kernel"}
