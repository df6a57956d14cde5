import pytest


@pytest.mark.parametrize(
    ("case", "facts"),
    [
        ("training", ["digits_task.py", "loaded on every node", "scale deployment/digits-agent"]),
        ("training-store", ["Secret registry", "claim home", "s3://sets/digits", "Secret store"]),
        ("script", ["/runs/04_own_loop-files"]),
        ("serving", ["--build-context=weights=", "metrics-server", "prometheus-adapter"]),
        ("edge-training", ["coterie/guest=north", "192.0.2.7:30700"]),
    ],
)
def test_they_say_what_the_cluster_needs(deployment, case, facts):
    text = (deployment(case)[0] / "README.md").read_text()
    assert [fact for fact in facts if fact not in text] == []
