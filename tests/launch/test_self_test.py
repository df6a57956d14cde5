"""`coterie doctor --self-test` passes on a correct stand-in, and fails on a faulty one."""

from __future__ import annotations

import json

import pytest
import torch
from typer.testing import CliRunner

from coterie.cli import app
from coterie.launch.self_test import layers, report
from coterie.launch.self_test.privacy import anonymize
from coterie.machine.devices import INSTALL_PAGE
from tests.support import stand_in_gpu as gpu

aten = torch.ops.aten


@pytest.fixture(autouse=True)
def _few_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave the runs and the costs to tests/gpu."""

    def only_layers(trial):
        return {name: (check, ()) for name, check in layers.checks(trial.device).items()}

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


def test_the_report_names_the_instructions_that_choose_the_cpu_kernels(monkeypatch) -> None:
    monkeypatch.setattr(report, "all_checks", lambda *_: {})
    monkeypatch.setattr(torch.backends.cpu, "get_cpu_capability", lambda: "SVE256")
    assert "CPU instructions: SVE256" in report.run_self_test().markdown()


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


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("No such file: '/home/Zoë Lee/my data.txt'", "No such file: '***'"),
        (r"C:\Users\Zoë Lee\runs\a.txt is locked", "*** is locked"),
        (r"cannot map \\server\share\x (5)", "cannot map *** (5)"),
        ("in /数据/张三/模型, line 3", "in ***, line 3"),
        ("401 for https://hub.example/zoe/secret with hf_abcdEFGH1234", "401 for *** with ***"),
        ("zoe@example.org at 192.0.2.7:7000 or [2001:db8::7]", "*** at ***:7000 or [***]"),
        ("Zoe's agent zoe_1 froze", "***'s agent ***_1 froze"),
        ("aten::mm failed on cuda:0 in 1/2 of torch 2.13.0", None),
    ],
)
def test_private_data_is_hidden(text, expected) -> None:
    assert anonymize(text, ["zoe"]) == (expected or text)


def test_the_report_of_a_failure_can_be_published(monkeypatch, tmp_path) -> None:
    def fail():
        raise OSError(f"quentin cannot read {tmp_path / 'x'} of acme/plans with s3cret-value")

    monkeypatch.setenv("LOGNAME", "quentin")
    monkeypatch.setenv("HF_TOKEN", "s3cret-value")
    monkeypatch.setattr(report, "find_model", lambda name: (tmp_path, "a model"))
    monkeypatch.setattr(report, "all_checks", lambda trial: {"generation": (fail, ())})
    notice = ["Device: CPU", f"warning: failed in /home/quentin/torch.cpp, see {INSTALL_PAGE}"]
    monkeypatch.setattr(report, "device_notice", lambda: notice)
    path = tmp_path / "report.md"
    command = ["doctor", "--self-test", "--model", "acme/plans", "--report", str(path)]
    assert CliRunner().invoke(app, command).exit_code == 1
    text = path.read_text("utf-8")
    assert "FAILED   OSError: *** cannot read ***" in text
    assert f"failed in ***, see {INSTALL_PAGE}" in text
    assert f"PyTorch {torch.__version__}" in text
    assert not [x for x in ("quentin", "s3cret", "acme", "plans", tmp_path.name) if x in text]
    assert "already exists" in CliRunner().invoke(app, command).output
    assert path.read_text("utf-8") == text


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        (["--model", "x"], "Add --self-test"),
        (["--self-test", "--report", "missing/report.md"], "cannot be written"),
    ],
)
def test_bad_options_are_refused_before_any_check(options, problem, monkeypatch) -> None:
    monkeypatch.setattr(report, "all_checks", pytest.fail)
    assert problem in CliRunner().invoke(app, ["doctor", *options]).output
