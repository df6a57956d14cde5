"""A real pool that has only its own machine."""

import json

import pytest


@pytest.mark.processes
@pytest.mark.smoke
def test_a_queued_job_runs_its_submitted_code_and_ends_without_the_pool(desk, monkeypatch):
    monkeypatch.setenv("COTERIE_POOL", str(desk.folder / ".pool"))
    assert desk.run("submit", "train", desk.job(agents=None, until={"epochs": 8})).code == 0
    (desk.folder / "shop.py").write_text("raise SystemExit")
    pool = desk.start("pool", "--json", "--listen", "127.0.0.1:0")
    assert json.loads(pool.stdout.readline())["endpoint"].startswith("127.0.0.1:")
    desk.await_event(lambda event: event["kind"] == "agent")
    pool.kill()
    assert desk.run("wait", "--json", "small").answer["jobs"][0]["state"] == "done"
    assert desk.run("audit", "small").code == 0
    assert not desk.await_empty()
