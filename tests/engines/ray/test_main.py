"""The client of the cluster reports what became of each agent; with a stand-in for Ray itself."""

from __future__ import annotations

import importlib
import io
import json
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest.mock import MagicMock

import pytest

from coterie.cluster.transport.control.admission import OWN_KEY_FILE
from coterie.cluster.transport.control.keys import CoordinatorKeys
from coterie.config.job import parse_job
from coterie.engines.ray.placement import AgentSlot
from coterie.errors import JoinError

MAIN = "coterie.engines.ray.__main__"
TASK = {"model": "m:net", "train": "m:train", "test": "m:test"}


class RayError(Exception): ...


class RayTaskError(RayError):
    def __init__(self, cause: BaseException) -> None:
        super().__init__("ray::NodeAgent.watch() (pid=7, ip=192.0.2.7)")
        self.cause = cause


@pytest.fixture
def fake_ray(monkeypatch: pytest.MonkeyPatch) -> Iterator[MagicMock]:
    ray = MagicMock()
    ray.exceptions = ModuleType("ray.exceptions")
    vars(ray.exceptions).update(
        RayError=RayError, RayTaskError=RayTaskError, AuthenticationError=RayError
    )
    parts = ("ray.util", "ray.util.placement_group", "ray.util.scheduling_strategies")
    modules = {
        "ray": ray,
        "ray.exceptions": ray.exceptions,
        **{name: MagicMock() for name in parts},
    }
    for name, module in modules.items():
        monkeypatch.setitem(sys.modules, name, module)
    monkeypatch.delitem(sys.modules, MAIN, raising=False)
    yield ray
    sys.modules.pop(MAIN, None)


def reports(fake_ray: MagicMock, tmp_path: Path, outcome: Any, pid: int = 0) -> dict[str, Any]:
    """The first report on an agent whose actor ended like this."""
    fields = {"name": "x", "task": TASK, "optimizer": "m:o", "batch": 8, "until": {"epochs": 1.0}}
    CoordinatorKeys.make().join_key.write(tmp_path / OWN_KEY_FILE)
    out = io.StringIO()
    job = parse_job({**fields, "agents": 1, "engine": {"kind": "ray"}})
    placer = importlib.import_module(MAIN).AgentPlacer(job, tmp_path, "h:1", out)
    placer._start_agent(AgentSlot("pi", "f0", 0, 1))
    placer._placements["pi"].pid = pid
    fake_ray.get.side_effect = [outcome]
    placer._handle_exit("pi", object())
    report: dict[str, Any] = json.loads(out.getvalue().splitlines()[0])
    return report


def test_an_agent_that_cannot_be_started_is_reported_with_its_own_error(
    fake_ray: MagicMock, tmp_path: Path
) -> None:
    found = reports(fake_ray, tmp_path, RayTaskError(JoinError("expected a folder, found none")))
    reason = "could not be started: expected a folder, found none"
    assert found == {"kind": "ended", "member": "pi", "reason": reason, "num_starts": 1}


def test_an_agent_whose_actor_failed_later_may_still_run(
    fake_ray: MagicMock, tmp_path: Path
) -> None:
    found = reports(fake_ray, tmp_path, RayTaskError(OSError("no space")), pid=9)
    assert (found["kind"], found["reason"]) == ("unreachable", "Ray: OSError: no space")


@pytest.mark.parametrize(("exit_code", "kind"), [(2, "refused"), (78, "fatal")])
def test_a_node_that_cannot_run_the_job_is_not_awaited(fake_ray, tmp_path, exit_code, kind) -> None:
    found = reports(fake_ray, tmp_path, (exit_code, "coterie: Install x."))
    assert found == {"kind": kind, "text": "The Ray node of pi cannot run the job. Install x."}


def test_an_agent_that_ended_is_reported_with_its_last_line(
    fake_ray: MagicMock, tmp_path: Path
) -> None:
    found = reports(fake_ray, tmp_path, (1, "the last line"))
    assert (found["kind"], found["reason"]) == ("ended", "ended with code 1: the last line")
