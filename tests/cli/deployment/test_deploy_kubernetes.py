import shlex

import pytest

from tests.support.deployments import FEDERATION, JOB, RUN, run_deploy
from tests.support.refusals import refusal


@pytest.mark.parametrize(
    ("source", "options", "said"),
    [
        (JOB, "--using ray", "kuberay or kubeedge"),
        (JOB, "--using kubeedge", refusal("agents/kubeedge")),
        (JOB, "--serve --weights gs://a/b", refusal("deploy/serve")),
        (JOB, "--replicas 3", "--replicas"),
        (JOB, "--toleration a=b:Never", "NoSchedule"),
        (JOB, "--node-selector pool", "LABEL=VALUE"),
        (JOB, "--node-selector a=1 --node-selector a=2", "two values"),
        (JOB, "--secret HF_TOKEN=x", "kubectl create secret"),
        (JOB, "--memory 4", "512Mi or 4Gi"),
        (JOB, "--data ./data", "volume:CLAIM"),
        (JOB, "--code volume:a/../b", "--code"),
        (JOB, "--image 'a b'", "--image"),
        (JOB, f"--name {'a' * 40}", "shorter"),
        (FEDERATION, "--using kuberay", refusal("federation/cluster")),
        (FEDERATION, "--address host", "HOST:PORT"),
        (RUN, "--replicas 3 --max-replicas 2", "--max-replicas"),
        (RUN, "--using kuberay --grpc", "--grpc"),
        (RUN, "--step 99999", "no checkpoint of step"),
        ("no-such-run", "", "neither a run folder"),
    ],
)
def test_what_cannot_work_is_refused_before_anything_is_written(tmp_path, source, options, said):
    done = run_deploy(
        "kubernetes", source, "--out", tmp_path, "--memory=1Gi", *shlex.split(options)
    )
    assert (done.exit_code, list(tmp_path.iterdir())) == (2, [])
    assert said in " ".join(done.output.split())
