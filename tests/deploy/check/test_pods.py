import pytest


@pytest.mark.parametrize(
    ("case", "file", "old", "new", "said"),
    [
        ("training", "agents", "key: join.key", "key: joinkey", "Did you mean 'join.key'?"),
        ("training", "agents", "memory: 2Gi", "memory: 1G", "Raise the limit"),
        ("training", "agents", "- '1'", "- $(CORES)", "a variable in env"),
        ("training", "agents", "/dev/shm", "/tmp", "'/tmp' occurs 2 times"),
        (
            "training-store",
            "agents",
            "Secret/registry, ",
            "",
            "add Secret/registry to the annotation",
        ),
    ],
)
def test_what_a_pod_would_lack_is_named(problems_after, case, file, old, new, said):
    assert said in problems_after(case, f"{file}.yaml", old, new)
