"""A wrong address or token of a Ray cluster is reported within seconds."""

from __future__ import annotations

import json
import socket
from pathlib import Path
from typing import Any

import pytest

from coterie.config.installed import needs_other_python
from coterie.config.job import Job, parse_job
from coterie.engines.ray import cluster_probe
from coterie.engines.ray.cluster_probe import (
    AccessReply,
    check_listening,
    check_replies,
    find_cluster,
    listen_address,
    resolve_ray_job,
)
from coterie.errors import JobError, JoinError

HEAD = "192.0.2.7:6379"


def job(**changes: Any) -> Job:
    task = {"model": "m:net", "train": "m:train", "test": "m:test"}
    words = {"name": "x", "task": task, "optimizer": "m:o", "batch": 8, "until": {"epochs": 1.0}}
    return parse_job({**words, "engine": {"kind": "ray", "address": HEAD}, **changes})


def test_the_address_is_given_or_from_the_environment_or_from_this_machine(tmp_path: Path) -> None:
    assert find_cluster(HEAD, {}) == HEAD
    assert find_cluster("auto", {"RAY_ADDRESS": HEAD}) == HEAD
    (tmp_path / "ray").mkdir()
    (tmp_path / "ray" / "ray_current_cluster").write_text(HEAD)
    assert find_cluster("auto", {"RAY_TMPDIR": str(tmp_path), "RAY_ADDRESS": "auto"}) == HEAD
    assert find_cluster("auto", {"TMPDIR": str(tmp_path)}) == HEAD


def test_a_missing_cluster_is_an_error_with_advice(tmp_path: Path) -> None:
    with pytest.raises(JobError, match="Join one with ray start --address"):
        find_cluster("auto", {"RAY_TMPDIR": str(tmp_path)})


def test_an_address_without_a_listener_is_an_error_at_once() -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with pytest.raises(JoinError, match=r"no Ray head at .*refused"):
        check_listening(f"127.0.0.1:{port}")


@pytest.mark.parametrize(
    ("own", "foreign", "env", "words"),
    [
        ("refused", "refused", {"RAY_AUTH_TOKEN": "x"}, "it refused the token in RAY_AUTH_TOKEN."),
        ("refused", "refused", {"RAY_AUTH_TOKEN_PATH": "/no/file"}, "there is none in /no/file."),
        (
            "refused",
            "refused",
            {"RAY_AUTH_MODE": "disabled"},
            "none is sent because of RAY_AUTH_MODE=disabled",
        ),
        ("accepted", "accepted", {}, "so anybody who reaches it can run code"),
        ("silent", "silent", {}, "did not respond as a Ray head"),
        ("accepted", "silent", {}, "did not respond as a Ray head"),
    ],
)
def test_a_head_that_refuses_is_an_error_with_advice(
    own: AccessReply, foreign: AccessReply, env: dict[str, str], words: str
) -> None:
    with pytest.raises(JoinError, match=words):
        check_replies(HEAD, own, foreign, env)


def test_a_cluster_without_tokens_is_used_only_if_the_environment_allows_it() -> None:
    check_replies(HEAD, "accepted", "accepted", {"RAY_AUTH_MODE": "disabled"})


def test_an_address_in_the_job_is_kept() -> None:
    assert listen_address(HEAD, "198.51.100.1:7000") == "198.51.100.1:7000"
    assert listen_address("127.0.0.1:6379", "127.0.0.1:0") == "127.0.0.1:0"


@pytest.fixture
def nodes(monkeypatch: pytest.MonkeyPatch) -> list[dict[str, Any]]:
    """A cluster, as its node table."""
    rows: list[dict[str, Any]] = [
        {"NodeID": name, "NodeName": name, "Alive": True, "Resources": {"CPU": 2.0}}
        for name in ("a", "b")
    ]
    monkeypatch.setattr(cluster_probe, "verify_access", lambda address: None)
    monkeypatch.setattr(cluster_probe, "find_spec", lambda name: object())
    monkeypatch.setattr(
        cluster_probe, "_query_cluster", lambda what, address, timeout_s: json.dumps(rows)
    )
    return rows


@pytest.mark.usefixtures("nodes")
def test_auto_is_one_agent_on_each_present_and_future_node() -> None:
    found = resolve_ray_job(job(listen="198.51.100.1:0"))
    assert (found.agents.local, found.engine.most) == (2, "all")
    assert found.agents.join_timeout_s == job().agents.join_timeout_s


@pytest.mark.usefixtures("nodes")
def test_a_number_of_agents_is_kept_and_missing_ones_are_waited_for() -> None:
    fewer = resolve_ray_job(job(agents=1, listen="198.51.100.1:0"))
    assert (fewer.agents.local, fewer.engine.most) == (1, 1)
    more = resolve_ray_job(job(agents=3, listen="198.51.100.1:0"))
    assert (more.agents.local, more.engine.most) == (3, 3)
    assert more.agents.join_timeout_s == cluster_probe.AUTOSCALE_TIMEOUT_S


def test_a_cluster_on_which_no_agent_fits_is_refused(nodes: list[dict[str, Any]]) -> None:
    nodes[:] = [{**row, "Resources": {"CPU": 0.0}} for row in nodes]
    with pytest.raises(JobError, match=r"None of the 2 nodes .* Ask for less"):
        resolve_ray_job(job(listen="198.51.100.1:0"))


@pytest.mark.usefixtures("nodes")
def test_a_cluster_that_is_started_here_gets_all_agents_or_is_refused(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(cluster_probe, "granted_cores", lambda: 2.0)
    monkeypatch.setattr(cluster_probe, "visible_gpus", lambda: ())
    here = {"kind": "ray", "address": "local"}
    found = resolve_ray_job(job(agents=3, engine=here))
    assert (found.agents.local, found.engine.most) == (3, 3)
    assert found.agents.join_timeout_s == job().agents.join_timeout_s
    alone = resolve_ray_job(job(engine={**here, "most": "all"}))
    assert (alone.agents.local, alone.engine.most) == (1, 1)
    for settings in ({"cpus": 1.0}, {"resources": {"camera": 1.0}}, {"labels": {"zone": "east"}}):
        with pytest.raises(JobError, match=r"\(2 CPUs, 0 GPUs, .* of 3 agents\. Ask for fewer"):
            resolve_ray_job(job(agents=3, engine=here | settings))


def test_without_ray_the_error_says_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster_probe, "find_spec", lambda name: None)
    remedy = "Use Python 3.14" if needs_other_python("ray") else r"pip install .ray\[data,serve\]"
    with pytest.raises(JobError, match=f"not installed.*{remedy}"):
        resolve_ray_job(job())
