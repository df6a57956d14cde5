"""How agents are started as processes of this machine."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path
from typing import Any

import pytest

from coterie.cluster.host.local_agents import LocalAgents
from coterie.cluster.host.supervisor import HostAddress
from coterie.config.job import CallableRef, Job, TaskSpec
from coterie.machine.processes.child_process import kill_and_wait


@pytest.mark.parametrize(
    ("num_agents", "seen"), [(1, ["2,3"]), (2, ["2", "3"]), (3, ["2", "3", "2"])]
)
def test_each_of_several_agents_sees_one_gpu(
    num_agents: int, seen: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    environments: list[dict[str, str]] = []

    def popen(*_: Any, env: dict[str, str], **__: Any) -> None:
        environments.append(env)

    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2,3")
    monkeypatch.setattr(subprocess, "Popen", popen)
    parts = {part: CallableRef(call=f"m:{part}") for part in ("model", "train", "test")}
    job = Job(
        name="x", task=TaskSpec(**parts), optimizer=CallableRef(call="torch.optim:SGD"), batch=8,
        until={"epochs": 1.0}, agents={"local": num_agents},
    )  # fmt: skip
    agents = LocalAgents.of_job(job, tmp_path, os.getpid())
    agents.gpus = ("2", "3")
    agents.start(HostAddress("127.0.0.1:1", None))
    assert [env["CUDA_VISIBLE_DEVICES"] for env in environments] == seen


@pytest.mark.processes
def test_a_process_is_killed_although_a_signal_interrupted_poll() -> None:
    process = subprocess.Popen(["sleep", "60"])
    with process._waitpid_lock:  # type: ignore[attr-defined]
        kill_and_wait(process)
    assert process.wait() == -9
