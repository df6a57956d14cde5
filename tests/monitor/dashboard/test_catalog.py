"""Which runs a dashboard has."""

import asyncio
import json
import os
import time

import pytest

from coterie.monitor.dashboard.catalog import RunCatalog, WatchedRun
from coterie.pool.dashboard import DashboardQueue
from coterie.pool.overview import run_states
from coterie.runs.folder.run_lock import exclusive_use
from tests.support.dashboard import append, event, queue_of, unequal_run


def test_runs_of_equal_names_are_told_apart(tmp_path):
    first, second = tmp_path / "a" / "digits", tmp_path / "b" / "digits"
    assert RunCatalog([first, second, first]).first_names() == ["digits", str(second)]


def test_a_run_keeps_its_metrics_after_its_end(tmp_path):
    catalog = RunCatalog(runs=tmp_path)
    for time_s, name in enumerate(["old", "running", "newest"]):
        os.utime(append(tmp_path / name) / "events.jsonl", (time_s, time_s))
    with exclusive_use(tmp_path / "running"):
        assert list(catalog.current()) == ["newest", "running"]
    assert list(catalog.current()) == ["newest", "running"]


def test_a_log_that_is_gone_is_reported(tmp_path):
    run = WatchedRun(tmp_path)
    asyncio.run(run.catch_up())
    assert b"cannot be read: No such file" in run.sections("a")["status"]


def test_the_table_of_runs_follows_their_logs(tmp_path):
    catalog, scores = RunCatalog(runs=tmp_path), event("scores", metrics={"f1": None})
    folder = append(tmp_path / "a", *unequal_run(), scores)
    with exclusive_use(folder):
        (row,) = catalog.table()["rows"]
    assert (row["State"], row["Best score"]) == ("running", "f1 NaN (last)")
    os.utime(append(folder, event("stopped", ok=True)) / "events.jsonl", (1, 1))
    assert catalog.table()["rows"][0]["State"] == "done"


def test_settings_hide_secrets_and_a_damaged_job_file_has_none(tmp_path):
    def settings(job_text):
        (append(tmp_path, event("run")) / "job.yaml").write_text(job_text)
        asyncio.run((run := WatchedRun(tmp_path)).catch_up())
        return json.loads(run.sections("a")["settings"])

    assert settings("token: abc\nurl: https://ann:s3cret@here/x\non: true") == [
        ["token", "***"],
        ["url", "https://***@here/x"],
        ["on", "true"],
    ]
    assert settings("a: [") == []


@pytest.mark.parametrize(("written_after_s", "state"), [(-1, "cancelled"), (1, "interrupted")])
def test_a_cancelled_run_is_called_so_until_it_is_resumed(tmp_path, written_after_s, state):
    queue, ended_s = queue_of(tmp_path, first={}), time.time()
    queue.update(1, {}, state="cancelled", started_s=1.0, ended_s=ended_s)
    folder = append(tmp_path / "runs/first", event("run"), event("stopped", reason="interrupted"))
    os.utime(folder / "events.jsonl", (0, ended_s + written_after_s))
    [row] = RunCatalog(runs=folder.parent, pool=DashboardQueue(queue)).table()["rows"]
    assert row["State"] == run_states(queue).get(folder.resolve(), "interrupted") == state
