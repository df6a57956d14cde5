"""A run's folder is not shared with another run, and what is in it is not lost."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from coterie.config.job import CallableRef, Job, TaskSpec, load_job
from coterie.errors import CoterieError, JobError
from coterie.runs.checkpoints import checkpoint
from coterie.runs.checkpoints.checkpoint import load, save
from coterie.runs.folder.find_run import reserve_folder
from coterie.runs.folder.parent import read_parent
from coterie.runs.folder.run_folder import RunRefused, open_run_folder
from coterie.runs.folder.run_lock import find_user
from coterie.runs.log.event_log import EventLog


def job(num_epochs: float = 1.0) -> Job:
    parts = {part: CallableRef(call=f"m:{part}") for part in ("model", "train", "test")}
    optimizer = CallableRef(call="torch.optim:SGD")
    until = {"epochs": num_epochs}
    return Job(name="small", task=TaskSpec(**parts), optimizer=optimizer, batch=8, until=until)


def test_commands_that_start_together_get_different_folders(tmp_path: Path) -> None:
    with ThreadPoolExecutor(8) as threads:
        folders = list(threads.map(lambda _: reserve_folder(tmp_path, "small"), range(40)))
    assert len(set(folders)) == 40


def test_a_refused_job_leaves_no_new_folder(tmp_path: Path) -> None:
    with pytest.raises(CoterieError, match="no model"), open_run_folder(job(), tmp_path, None):
        raise RunRefused("no model")
    assert list(tmp_path.iterdir()) == []


AGE = {"name": "age", "bins": [0, 9]}
TABLE = {"kind": "table", "train": "a.csv", "label": "y", "classes": ["a", "b"], "columns": [AGE]}
IMAGES = {"kind": "images", "train": "photos", "classes": ["a", "b"]}


@pytest.mark.parametrize(
    ("task", "key", "value"),
    [
        (TABLE, "classes", ["b", "a"]),
        (TABLE, "columns", [{**AGE, "bins": [0, 99]}]),
        (IMAGES, "classes", ["b", "a"]),
        (IMAGES, "std", [0.2]),
    ],
)
def test_a_resume_cannot_change_the_preprocessing(tmp_path: Path, task, key, value) -> None:
    def changed(**keys) -> Job:
        return Job.model_validate({**job().model_dump(by_alias=True), "task": {**task, **keys}})

    with open_run_folder(changed(), tmp_path, None) as folder:
        (folder / "checkpoints").mkdir()
    with open_run_folder(changed(train="moved"), tmp_path, folder):
        pass
    with (
        pytest.raises(JobError, match=f"`task.{key}` cannot change"),
        open_run_folder(changed(**{key: value}), tmp_path, folder),
    ):
        pass
    assert load_job(folder / "job.yaml").task == changed(train="moved").task


def test_a_log_that_the_reason_names_is_kept(tmp_path: Path) -> None:
    log = tmp_path / "small" / "agent-0.log"

    def fail_to_start() -> None:
        with open_run_folder(job(), tmp_path, None):
            log.write_text("out of memory")
            raise RunRefused(f"agent-0 ended with code 1 while starting; see {log}")

    with pytest.raises(CoterieError, match="while starting"):
        fail_to_start()
    assert log.read_text() == "out of memory"


def test_a_full_disk_leaves_the_job_file_of_a_resumed_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with open_run_folder(job(), tmp_path, None) as folder:
        (folder / "checkpoints").mkdir()
    write_text = Path.write_text

    def write_half(path: Path, text: str, encoding: str) -> int:
        write_text(path, text[: len(text) // 2])
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(Path, "write_text", write_half)
    with (
        pytest.raises(CoterieError, match="No space left"),
        open_run_folder(job(5.0), tmp_path, folder),
    ):
        pytest.fail("opened")
    assert load_job(folder / "job.yaml").until == {"epochs": 1.0}
    assert {path.name for path in folder.iterdir()} == {"job.yaml", "checkpoints"}


def refuse(runs: Path, resume: Path | None = None) -> None:
    with open_run_folder(job(), runs, resume):
        raise RunRefused("the disk with the data is gone")


def test_a_refused_restart_keeps_what_was_learned(tmp_path: Path) -> None:
    def learn_and_refuse() -> None:
        with open_run_folder(job(), tmp_path, None) as folder:
            save(folder, 20, {"model.safetensors": b"weights"}, {})
            raise RunRefused("the disk with the data is gone")

    with pytest.raises(CoterieError, match="data is gone"):
        learn_and_refuse()
    assert load(tmp_path / "small").files == {"model.safetensors": b"weights"}
    assert (tmp_path / "small" / "job.yaml").exists()


def test_files_and_links_of_the_user_outlive_a_refused_job(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "job.yaml").write_text("mine")

    def refuse_with_others() -> None:
        with open_run_folder(job(), tmp_path, None) as folder:
            (folder / "events.jsonl").write_text("")
            (folder / "notes").mkdir()
            (folder / "events.log").write_text("mine")
            (folder / "agent-0.log").symlink_to(tmp_path / "data" / "job.yaml")
            raise RunRefused("no model")

    with pytest.raises(CoterieError, match="no model"):
        refuse_with_others()
    left = {path.name for path in (tmp_path / "small").iterdir()}
    assert left == {"notes", "events.log", "agent-0.log"}
    assert (tmp_path / "data" / "job.yaml").read_text() == "mine"


def test_a_second_command_is_told_who_uses_the_folder(tmp_path: Path) -> None:
    with open_run_folder(job(), tmp_path, None) as folder:
        (folder / "checkpoints").mkdir()
        with EventLog(folder / "events.jsonl") as log:
            log.write("run", endpoint="127.0.0.1:7")
        found = f"in use by `.*` \\(process {os.getpid()}, since .*stop it, use `coterie stop "
        with pytest.raises(CoterieError, match=found):
            refuse(tmp_path, folder)
        (folder / "join.key").write_text("")
        with pytest.raises(
            CoterieError, match=r"coterie join 127.0.0.1:7 --key .*join\.key`\. To save"
        ):
            refuse(tmp_path, folder)
        assert find_user(folder) is not None
    assert find_user(folder) is None
    with open_run_folder(job(5.0), tmp_path, folder):
        pass
    assert [path.name for path in tmp_path.iterdir()] == ["small"]


def test_errors_of_the_run_itself_are_passed_on(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError), open_run_folder(job(), tmp_path, None):
        raise FileNotFoundError("data.csv")


def test_a_copied_checkpoint_is_not_written_to(tmp_path: Path) -> None:
    saved = checkpoint.save(tmp_path / "lost", 20, {"model.safetensors": b"weights"}, {})
    copy = saved.rename(tmp_path / "step-20")
    before = [*copy.iterdir()]
    with open_run_folder(job(), tmp_path / "runs", copy) as folder:
        assert folder == tmp_path / "runs" / "small"
    assert [*copy.iterdir()] == before
    assert read_parent(folder).folder == str(copy)


def test_runs_and_their_checkpoints_are_resumed_in_their_folder(tmp_path: Path) -> None:
    with open_run_folder(job(), tmp_path, None) as folder:
        (folder / "checkpoints" / "step-20").mkdir(parents=True)
    for resume in (folder, folder / "checkpoints" / "step-20"):
        with open_run_folder(job(), tmp_path, resume) as resumed:
            assert resumed == folder
