from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import tomllib
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from coterie.errors import JobError
from coterie.machine.compute.devices import Devices
from coterie.machine.host.doctor import (
    CHECKS,
    GIB,
    LOWEST_VERSIONS,
    Diagnosis,
    HealthFinding,
    MachineFacts,
    diagnose,
    examine,
    listen_refusal,
)
from coterie.machine.limits.resources import Gpu, MachineResources

BOX = MachineResources("box", None, 4, 16 * GIB, 12 * GIB, ())
GPU_BOX = replace(BOX, gpus=(Gpu("NVIDIA T4", 15 * GIB), Gpu("GB10", None)))
GOOD = MachineFacts(
    machine=BOX,
    reported_cores=4,
    achieved_cores=3.9,
    has_nvidia_smi=False,
    can_throttle=True,
    listen="127.0.0.1:0",
    listen_refusal="",
    runs="runs",
    runs_writable=True,
    disk_free_bytes=50 * GIB,
    shm_bytes=8 * GIB,
    python="3.14.2",
    versions=dict(LOWEST_VERSIONS),
)


def versions(**changed: str | None) -> dict[str, str | None]:
    return {**LOWEST_VERSIONS, **changed}


def test_a_good_machine_has_no_findings() -> None:
    assert diagnose(GOOD) == ()
    assert Diagnosis(GOOD, ()).lines()[-1] == "no problems found"


# For each check a change of a good machine, and the severity and parts of the finding.
PROBLEMS: list[tuple[dict[str, Any], str, str, str]] = [
    ({"versions": versions(torch=None)}, "error", "not installed: torch", "'torch>=2.9'"),
    ({"versions": versions(torch="2.8.1+cu121")}, "error", "torch 2.8.1", "'torch>=2.9'"),
    ({"listen_refusal": "Address already in use"}, "error", "already in use", "free port"),
    ({"runs_writable": False}, "error", "runs, is not writable", "write"),
    ({"disk_free_bytes": GIB - 1}, "warning", "disk space is free", "remove old checkpoints"),
    ({"disk_free_bytes": 0}, "error", "0.0 GiB of disk", "remove old checkpoints"),
    (
        {"machine": replace(BOX, memory_available_bytes=GIB - 1)},
        "warning",
        "of 16.0 GiB granted",
        "memory limit",
    ),
    (
        {"machine": replace(BOX, quota_cores=2.5)},
        "warning",
        "2.5 cores, while torch sees 4",
        "OMP_NUM_THREADS=2",
    ),
    (
        {"machine": replace(BOX, quota_cores=0.25)},
        "warning",
        "0.25 cores",
        "OMP_NUM_THREADS=1",
    ),
    ({"achieved_cores": 2.0}, "warning", "obtained only 2.00 of the", "neighbours"),
    ({"has_nvidia_smi": True}, "warning", "lists no GPU", "nvidia-smi"),
    (
        {"machine": GPU_BOX, "has_nvidia_smi": True},
        "warning",
        "built without CUDA, so it does not use the GPU NVIDIA T4",
        "CUDA build",
    ),
    (
        {"machine": GPU_BOX, "devices": Devices(build="CUDA 13.0", problem="The driver is old.")},
        "warning",
        "cannot use the GPU NVIDIA T4 (The driver is old)",
        "update the driver",
    ),
    ({"devices": Devices(build="ROCm 7.1")}, "warning", "AMD's GPU", "update the driver"),
    ({"shm_bytes": 64 * 1024**2}, "warning", "/dev/shm has only 0.1 GiB", "--shm-size"),
    ({"can_throttle": False}, "note", "pause between steps", "root"),
]


@pytest.mark.parametrize(("change", "severity", "found", "fix"), PROBLEMS)
def test_each_problem_has_one_finding(
    change: dict[str, Any], severity: str, found: str, fix: str
) -> None:
    (finding,) = diagnose(replace(GOOD, **change))
    assert finding.severity == severity
    assert found in finding.found
    assert fix in finding.fix


def test_every_check_can_find_something() -> None:
    seen = {
        check for check in CHECKS for change, *_ in PROBLEMS if any(check(replace(GOOD, **change)))
    }
    assert seen == set(CHECKS)


@pytest.mark.parametrize(
    "change",
    [
        {"versions": versions(torch="2.10.0a0+gitf00", pyzmq="27.0.0", numpy="10.0")},
        {"machine": replace(BOX, quota_cores=4.0)},
        {"machine": replace(BOX, affinity_cores=3), "reported_cores": 64},
        {"machine": GPU_BOX, "has_nvidia_smi": True, "devices": Devices("cuda", GPU_BOX.gpus)},
        {"versions": versions(torch="2.13.0+cpu")},
        {"shm_bytes": None},
        {"disk_free_bytes": GIB},
    ],
)
def test_facts_within_the_limits_have_no_findings(change: dict[str, Any]) -> None:
    assert diagnose(replace(GOOD, **change)) == ()


def test_the_lowest_versions_are_those_of_the_package() -> None:
    project = Path(__file__).parents[2] / "pyproject.toml"
    asked = tomllib.loads(project.read_text())["project"]["dependencies"]
    assert sorted(each for each in asked if "win32" not in each) == sorted(
        f"{name}>={version}" for name, version in LOWEST_VERSIONS.items()
    )


def test_findings_are_sorted_by_severity() -> None:
    bad = replace(GOOD, can_throttle=False, shm_bytes=1, listen_refusal="no", runs_writable=False)
    severities = [finding.severity for finding in diagnose(bad)]
    assert severities == ["error", "error", "warning", "note"]


def test_only_errors_are_unhealthy() -> None:
    note, warning = HealthFinding("note", "a", "b"), HealthFinding("warning", "a", "b")
    assert Diagnosis(GOOD, (note, warning)).is_healthy
    assert not Diagnosis(GOOD, (note, HealthFinding("error", "a", "b"))).is_healthy


@pytest.mark.parametrize(
    ("name", "value", "num_usable"),
    [("CUDA_VISIBLE_DEVICES", "0", 1), ("COTERIE_DEVICE", "cpu", 0)],
)
def test_the_variable_that_excludes_a_gpu_is_named(monkeypatch, name, value, num_usable) -> None:
    monkeypatch.setenv(name, value)
    devices = Devices("cuda", GPU_BOX.gpus[:num_usable])
    (finding,) = diagnose(replace(GOOD, machine=GPU_BOX, devices=devices))
    assert finding.found == f"a GPU is not used, because {name} excludes it"


def test_the_text_contains_facts_then_findings() -> None:
    facts = replace(GOOD, machine=replace(GPU_BOX, quota_cores=0.5))
    text = "\n".join(Diagnosis(facts, (HealthFinding("note", "a spare disk", "use it"),)).lines())
    for part in ("0.5 granted (quota 0.5, affinity 4)", "NVIDIA T4 15.0 GiB, GB10", "torch 2.9"):
        assert part in text
    assert text.endswith("note: a spare disk\n  to do: use it")


def test_as_dict_is_json() -> None:
    facts = replace(GOOD, machine=GPU_BOX, devices=Devices("cuda", GPU_BOX.gpus))
    data = json.loads(json.dumps(Diagnosis(facts, diagnose(facts)).as_dict()))
    assert data["healthy"] is True
    assert data["cores"] == 4
    assert data["facts"]["machine"]["gpus"][0]["name"] == "NVIDIA T4"
    assert data["findings"] == []


class TestListening:
    def test_a_port_in_use_is_refused(self) -> None:
        with socket.create_server(("127.0.0.1", 0)) as taken:
            port = taken.getsockname()[1]
            assert "in use" in listen_refusal(f"127.0.0.1:{port}").lower()
        assert listen_refusal(f"127.0.0.1:{port}") == ""

    def test_an_address_of_another_machine_is_refused(self) -> None:
        assert listen_refusal("192.0.2.1:0") != ""  # reserved for documentation by RFC 5737

    @pytest.mark.parametrize("listen", ["*:0", "0.0.0.0:0"])
    def test_all_addresses_can_be_used(self, listen: str) -> None:
        assert listen_refusal(listen) == ""

    @pytest.mark.parametrize(
        "listen", ["", "8900", ":0", "localhost:", "localhost:http", "a:70000"]
    )
    def test_invalid_addresses_are_refused(self, listen: str) -> None:
        with pytest.raises(JobError, match="is not HOST:PORT"):
            listen_refusal(listen)

    def test_ipv6_needs_brackets(self) -> None:
        with pytest.raises(JobError, match="in brackets"):
            listen_refusal("::1:0")


class TestExamine:
    def test_this_machine(self, tmp_path: Path) -> None:
        diagnosis = examine(runs=tmp_path / "not" / "yet", spin_s=0.01)
        facts = diagnosis.facts
        assert facts.achieved_cores > 0
        assert facts.disk_free_bytes > 0
        assert facts.versions["psutil"] is not None
        assert diagnosis.findings == diagnose(facts)
        assert not (tmp_path / "not").exists()

    def test_torch_is_not_imported(self) -> None:
        code = "import sys, coterie.machine.host.doctor; sys.exit('torch' in sys.modules)"
        assert subprocess.run([sys.executable, "-c", code], env=os.environ).returncode == 0
