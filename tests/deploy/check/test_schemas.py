import pytest

from coterie.deploy.check.manifests import Manifest
from coterie.deploy.check.schemas import Schemas
from coterie.errors import JobError


@pytest.mark.parametrize(
    ("old", "new", "said"),
    [
        ("replicas:", "replcas:", "spec: 'replcas' is not a known field. Did you mean"),
        ("- '1'", "- 1", "args.7: The field needs text, not 1. Quote it"),
        ("memory: 1Gi", "memory: 1GB", "needs a quantity such as"),
        ("replicas: 2", "minReadySeconds: 600", "progressDeadlineSeconds"),
        ("Recreate", "recreate", "Did you mean 'Recreate'?"),
        ("apps/v1", "app/v1", "Did you mean 'apps/v1 Deployment'?"),
        ("      volumes:\n", "      volumes:\n      -\n", "volumes.0: The field needs a mapping"),
    ],
)
def test_a_problem_says_where_and_what_to_do(problems_after, old, new, said):
    assert said in problems_after("training", "agents.yaml", old, new)


def test_a_node_port_needs_a_service_of_that_type(problems_after):
    assert "The field type" in problems_after("edge-training", "network.yaml", "type: NodePort", "")


def test_a_secret_is_never_printed(problems_after):
    said = problems_after("training", "secret.yaml", "token: ", "token: hunter2!")
    assert "needs base64" in said
    assert "hunter2" not in said


def test_the_version_decides():
    spec = {"ports": [{"port": 80}], "trafficDistribution": "PreferClose"}
    body = {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "a"}, "spec": spec}
    assert not list(Schemas.load().check(Manifest("a.yaml", body)))
    assert list(Schemas.load("v1.27.3").check(Manifest("a.yaml", body)))
    with pytest.raises(JobError, match=r"not supported. Choose a version from"):
        Schemas.load("1.3")


def test_other_fields_of_kuberay_need_its_definitions(problems_after):
    assert "--crds" in problems_after("ray-job", "rayjob.yaml", "backoffLimit:", "jobId:")
