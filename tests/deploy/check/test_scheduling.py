import json

import pytest

from coterie.deploy.check.scheduling import check_scheduling, read_nodes
from coterie.errors import JobError
from tests.support.deployments import JOB, generate

TAINTS = [
    {"key": "team", "value": "ml", "effect": "NoSchedule"},
    {"key": "nvidia.com/gpu", "effect": "NoSchedule"},
]
NODES = [
    {"status": {"allocatable": {"cpu": "4", "memory": "8Gi"}}},
    {"status": {"allocatable": {"cpu": "900m", "memory": "8Gi"}}},
    {
        "spec": {"taints": TAINTS},
        "status": {"allocatable": {"cpu": "8", "memory": "8Gi", "nvidia.com/gpu": "2"}},
    },
]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "said"),
    [
        ("--agents 4", ""),  # The coordinator must go to the small node.
        ("--agents 5", "1 of 5 agent pods"),
        ("--agents 2 --memory 9Gi", "no node has 9Gi of memory"),
        ("--agents 2 --gpu", "the taints team."),
        ("--agents 2 --gpu --toleration team=web", "the taints team."),
        ("--agents 2 --gpu --toleration team=ml", ""),
        ("--agents 3 --gpu --toleration team", "1 nvidia.com/gpu"),
        ("--node-selector pool=a", "no node has the labels pool=a"),
        ("--serve --replicas 5", "2 of 5 server pods"),
        ("--using kuberay --agents 5", "of 5 ray-worker pods"),
    ],
)
def test_pods_must_fit_on_the_nodes(tmp_path, options, said):
    listed = {"kind": "List", "items": [{"kind": "Node", **each} for each in NODES]}
    (path := tmp_path / "nodes.json").write_text(json.dumps(listed))
    manifests = [*generate(tmp_path / "out", JOB, options).values()]
    found = "\n".join(map(str, check_scheduling(manifests, read_nodes(path))))
    assert said in found
    assert bool(found) == bool(said)


@pytest.mark.parametrize("text", ["", "NAME STATUS\nnode1 Ready", "kind: Node", "kind: Pod"])
def test_other_files_are_not_taken_for_nodes(tmp_path, text):
    (path := tmp_path / "nodes.yaml").write_text(text)
    with pytest.raises(JobError, match="kubectl get nodes"):
        read_nodes(path)


@pytest.mark.parametrize(
    ("case", "file", "old", "new", "said"),
    [
        ("script", "agents.yaml", "replicas: 2", "replicas: 3", "1 of 3 agents unused"),
        ("script", "agents.yaml", "replicas: 2", "replicas: 1", "never starts"),
        ("training-store", "agents.yaml", "gpu: 1", "gpu: 4", "4 GPUs unused"),
        ("ray-job", "config.yaml", "local: 1", "local: 9", "never starts"),
    ],
)
def test_agents_must_match_the_job(problems_after, case, file, old, new, said):
    assert said in problems_after(case, file, old, new)
