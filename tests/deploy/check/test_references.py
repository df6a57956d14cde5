import pytest


@pytest.mark.parametrize(
    ("case", "file", "old", "new", "said"),
    [
        (
            "training",
            "network",
            "component: coordinator",
            "component: agent",
            "a port of the selected",
        ),
        ("training", "secret", "metadata:", "metadata:\n  namespace: b", "a Secret in these files"),
        ("training", "kustomization", "- volume.yaml", "- agents.yaml", "also defined in"),
        ("serving", "network", "  - port: 8080", "  - port: 8081", "NetworkPolicy/digits-serve"),
        ("serving", "scaling", "minReplicas: 2", "minReplicas: 11", "Raise maxReplicas"),
        ("serving", "server", "cpu: '1'", "", "no request for cpu"),
        ("ray-cluster", "kustomization", "- raycluster.yaml", "", "a RayCluster in these files"),
    ],
)
def test_what_leads_nowhere_is_named(problems_after, case, file, old, new, said):
    assert said in problems_after(case, f"{file}.yaml", old, new)
