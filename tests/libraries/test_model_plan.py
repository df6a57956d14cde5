import json
from pathlib import Path

import pytest
from typer.testing import CliRunner

from coterie.cli import app

pytest.importorskip("peft")
EXAMPLES = Path(__file__).parents[2] / "examples"
MODEL = ["--model", str(EXAMPLES / "22_large_model/70b")]
CLUSTER = ["--cluster", str(EXAMPLES / "22_large_model/cluster.yaml")]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "fits"), [([], True), (["--serve"], True), (["--full"], False)]
)
def test_a_plan_needs_only_the_configuration(options, fits):
    plan = json.loads(
        CliRunner().invoke(app, ["plan", *MODEL, *CLUSTER, *options, "--json"]).stdout
    )
    assert (plan["parameters"], plan["fits"]) == (70_553_706_496, fits)
    assert plan["tokens_per_s" if fits else "missing_bytes"] > 0


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--agents", "2"], "Add --model"),
        ([*MODEL, *CLUSTER, "--memory", "2GB"], "cannot be combined with --memory"),
        ([*MODEL, "--bits", "5"], "Use 32, 16, 8 or 4"),
        ([*MODEL, "job.yaml"], "cannot be combined with a job file"),
        ([*MODEL, "--cluster", str(EXAMPLES / "03_cluster/cluster.yaml")], "`tflops`"),
    ],
)
def test_options_that_would_be_ignored_are_refused(options, message):
    result = CliRunner().invoke(app, ["plan", *options])
    assert result.exit_code == 2
    assert message in " ".join(result.output.split())
