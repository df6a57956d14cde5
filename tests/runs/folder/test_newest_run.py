"""The name of a job means its newest run that has weights."""

import json

from coterie.runs.folder.newest_run import trained_runs


def make_run(folder, job_name, started_s, has_weights=True):
    folder.mkdir()
    event = {"seq": 0, "time_s": started_s, "kind": "run"}
    (folder / "events.jsonl").write_text(json.dumps(event) + "\n")
    (folder / "job.yaml").write_text(f"name: {job_name}")
    if has_weights:
        (folder / "best.safetensors").touch()


def test_runs_are_ordered_by_their_start_and_need_weights_and_the_jobs_name(tmp_path):
    make_run(tmp_path / "net-2", "net", 1.0)
    make_run(tmp_path / "net", "net", 2.0)  # The first run was deleted, which freed its name.
    make_run(tmp_path / "net-3", "net", 3.0, has_weights=False)
    make_run(tmp_path / "net-50", "net-50", 4.0)
    assert [each.name for each in trained_runs("net", tmp_path)] == ["net-2", "net"]
    assert trained_runs("net-2", tmp_path) == [tmp_path / "net-2"]
    assert trained_runs(str(tmp_path / "net"), tmp_path) == []
