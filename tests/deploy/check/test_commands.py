import pytest

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("case", "file", "old", "new", "said"),
    [
        ("training", "agents", "- join\n", "- jion\n", "Did you mean 'join'?"),
        ("training", "agents", "- '1'", "- many", "--threads"),
        ("training", "agents", "digits:7000", "digit:7000", "Did you mean 'digits'?"),
        ("training", "agents", "digits:7000", "digits:7001", "a port of Service/digits"),
        ("training", "agents", "/keys/join.key", "/keys/token", "a file that Secret/digits-keys"),
        ("training", "coordinator", "0.0.0.0:7000", "0.0.0.0:7001", "one of the container's ports"),
        ("training", "coordinator", "0.0.0.0:7000", "127.0.0.1:7000", "0.0.0.0"),
        (
            "training",
            "coordinator",
            "mountPath: /runs",
            "mountPath: /run",
            "No volume provides /runs",
        ),
        ("training", "config", "batch:", "bach:", "Did you mean 'batch'?"),
        ("federation", "secret", "north.guest", "nord.guest", "'north.guest.key'"),
        ("serving", "server", "/livez", "/metrics", "a health check"),
        ("serving", "server", "- 0.0.0.0", "- localhost", "0.0.0.0"),
        ("ray-job", "rayjob", "/job/job.yaml", "/job/jobs.yaml", "Did you mean 'job.yaml'?"),
        ("ray-service", "rayservice", "serve_app:build", "serve_app:built", "import_path"),
        ("ray-service", "rayservice", "step:", "stepp:", "Did you mean 'step'?"),
        ("ray-service", "rayservice", "name: model", "name: net", "the deployment model"),
    ],
)
def test_what_would_fail_at_the_start_is_named(problems_after, case, file, old, new, said):
    assert said in problems_after(case, f"{file}.yaml", old, new)
