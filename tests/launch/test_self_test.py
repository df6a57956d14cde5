"""`coterie doctor --self-test` passes on a correct stand-in, and fails on a faulty one."""

from __future__ import annotations

import json
import sys

import pytest
import torch
from typer.testing import CliRunner

from coterie.cli import app
from coterie.launch.self_test import checks, layers, report, runs, supervision
from coterie.launch.self_test.privacy import anonymize
from coterie.machine.compute.devices import INSTALL_PAGE, Devices
from coterie.machine.compute.torch_device import best_device
from coterie.machine.limits.resources import Gpu
from tests.support import stand_in_gpu as gpu

aten = torch.ops.aten


@pytest.fixture(autouse=True)
def _few_steps(monkeypatch: pytest.MonkeyPatch, tmp_path) -> None:
    """Leave the runs and the costs to tests/gpu, and stay in the process of the stand-in."""

    def only_layers(trial):
        return {name: (check, ()) for name, check in layers.checks(trial.device).items()}

    def run_here(names, variables, pretrained):
        return checks.run_checks(runs.Trial(tmp_path, best_device()), names)

    monkeypatch.setattr(report, "run_in_child", run_here)
    monkeypatch.setattr(report, "find_devices", lambda: Devices(best_device()))
    monkeypatch.setattr(checks, "all_checks", lambda trial: report.all_checks(trial))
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
    needing = {"generation": (pytest.fail, checks.LANGUAGE_PACKAGES)}
    monkeypatch.setattr(report, "all_checks", lambda *_: needing)
    result = CliRunner().invoke(app, ["doctor", "--self-test"])
    assert result.exit_code == 0
    assert "skipped" in result.output
    assert 'pip install "transformers>=' in " ".join(result.output.split())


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


CHILD = """
import faulthandler, json, os, sys, time

results, _, *names = sys.argv[1:]
gpus = os.environ["CUDA_VISIBLE_DEVICES"]
for name in names:
    if (name, gpus) == ("crash", "1,0"):
        faulthandler.dump_traceback()
        os._exit(7)
    if name == "hang":
        time.sleep(600)
    with open(results, "a") as file:
        print(json.dumps(dict(name=name, passed=True, detail=gpus)), file=file)
    if name == "disable":
        break
"""


@pytest.fixture
def _two_gpus_in_children(monkeypatch) -> None:
    found = Devices("cuda", (Gpu("A", None, "sm_89"), Gpu("B", None, "sm_75")))
    for name in ("CUDA_VISIBLE_DEVICES", "COTERIE_DEVICE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr("coterie.machine.compute.devices.find_devices", lambda: found)
    monkeypatch.setattr(report, "find_devices", lambda: found)
    monkeypatch.setattr(report, "run_in_child", supervision.run_in_child)
    monkeypatch.setattr(supervision, "COMMAND", (sys.executable, "-c", CHILD))


@pytest.mark.processes
@pytest.mark.usefixtures("_two_gpus_in_children")
def test_each_gpu_is_tested_and_a_crash_fails_only_its_check(monkeypatch) -> None:
    monkeypatch.setattr(report, "all_checks", lambda _: ["disable", "crash", "last"])
    saved = []
    found = report.run_self_test(save=saved.append)
    crash = "the process has crashed (ended with code 7)"
    assert [each.detail for each in found.checks] == [*["0,1"] * 3, "1,0", crash, "1,0"]
    assert "line 8" in found.markdown().partition("#### crash on GPU 1: B sm_75")[2]
    assert "CUDA_VISIBLE_DEVICES" in found.lines()[-1]
    assert [each.checks[-1].detail for each in saved] == [*[report.UNFINISHED] * 6, "1,0"]
    assert "has not finished" in saved[1].lines()[-1]


@pytest.mark.processes
@pytest.mark.usefixtures("_two_gpus_in_children")
def test_a_check_that_hangs_is_ended(monkeypatch) -> None:
    monkeypatch.setattr(report, "all_checks", lambda _: ["hang"])
    monkeypatch.setattr(supervision, "MAX_CHECK_S", 0)
    assert [each.detail for each in report.run_self_test().checks] == ["no result after 0 s"] * 2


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
    assert 'File "coterie/launch/self_test/checks.py"' in text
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
