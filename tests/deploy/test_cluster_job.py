import pytest

from coterie.config.job import load_job
from coterie.deploy.cluster_job import cluster_job, count_agents
from coterie.errors import JobError
from tests.support.deployments import JOB


@pytest.mark.parametrize("on_ray", [False, True])
def test_nothing_of_this_machine_is_left(on_ray):
    local = ["agents={speeds: [2, 1], spares: 1}", "drill.kill=agent-0", "listen=192.0.2.7:1"]
    plain = cluster_job(load_job(JOB), "/app", 1, on_ray)
    assert cluster_job(load_job(JOB, local), "/app", 1, on_ray) == plain


def test_a_robust_rule_gets_its_agents():
    job = load_job(JOB, ["strategy=chain(Reduce(Krum(1)))", "agents=auto"])
    assert count_agents(job, None) == 5
    with pytest.raises(JobError, match="at least 5 agents"):
        count_agents(job, 4)
