import pytest


@pytest.mark.parametrize(
    ("case", "file", "old", "new", "said"),
    [
        (
            "serving",
            "kustomization",
            "server.yaml",
            "servers.yaml",
            "servers.yaml: The file cannot be read",
        ),
        ("serving", "kustomization", "server.yaml", ".", "lists itself"),
        (
            "serving",
            "kustomization",
            "resources:",
            "namePrefix: a\nresources:",
            "kubectl kustomize",
        ),
        ("serving", "scaling", "minReplicas", "maxReplicas", "duplicate key 'maxReplicas' in line"),
        ("serving", "scaling", "---", "---\n- 1\n---", "not a Kubernetes object"),
        ("serving", "scaling", "  minReplicas", "\tminReplicas", "not valid YAML"),
    ],
)
def test_what_cannot_be_read_is_named(problems_after, case, file, old, new, said):
    assert said in problems_after(case, f"{file}.yaml", old, new)
