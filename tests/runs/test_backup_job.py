"""The job of a backup is one that the other machine can start."""

from coterie.config.job import parse_job
from coterie.runs.folder.backup_job import portable_job


def test_a_script_does_not_keep_the_batch_size_that_its_run_has_learned():
    submitted = parse_job({"name": "train", "script": {"path": "train.py", "digest": "0" * 16}})
    running = submitted.model_copy(update={"batch": 8})
    assert portable_job(running, ".", {}).batch == submitted.batch
