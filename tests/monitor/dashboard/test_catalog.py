"""Which runs a dashboard has."""

import asyncio
import json
import os

from coterie.monitor.dashboard.catalog import RunCatalog, WatchedRun
from coterie.runs.folder.run_lock import exclusive_use
from tests.support.dashboard import append, event, unequal_run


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
