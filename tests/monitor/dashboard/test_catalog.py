"""Which runs a dashboard has."""

import asyncio
import os

from coterie.monitor.dashboard.catalog import RunCatalog, WatchedRun
from coterie.runs.run_lock import exclusive_use
from tests.support.dashboard import append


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
    assert b"cannot be read: No such file" in run.sections()["status"]
