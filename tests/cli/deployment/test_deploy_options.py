import os

import pytest

from coterie.cli.deployment.deploy_options import DeployOptions
from coterie.config.job import dump_job
from coterie.errors import JobError


def test_a_run_counts_only_for_the_code_that_it_ran(tmp_path):
    (script := tmp_path / "train.py").touch()
    (run := tmp_path / "train-2").mkdir()
    options = DeployOptions(runs=tmp_path)
    job = options.load_job(script, ())
    (run / "job.yaml").write_text(dump_job(job))
    (run / "events.jsonl").write_text(
        '{"seq": 0, "time_s": 0, "kind": "memory", "used_bytes": 4294967296}\n'
        '{"seq": 1, "time_s": 0, "kind": "work", "member": "a", "cpu_s": 1}\n'
    )
    assert (
        options.job_needs(job, False).describe()
        == "memory 5Gi, cores 1 (measured in the run train-2)"
    )
    os.utime(run / "job.yaml", (0, 0))
    with pytest.raises(JobError, match="Pass --memory"):
        options.job_needs(job, False)
