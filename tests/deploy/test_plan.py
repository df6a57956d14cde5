import pytest
import yaml

from coterie.deploy.needs import GIB, parse_quantity
from tests.support.deployments import JOB, ROOT, RUN, generate, run_deploy
from tests.support.refusals import refusal
from tests.support.schedulers import requested_bytes

SCRIPT = ROOT / "examples/04_own_loop.py"


@pytest.mark.parametrize("target", ["slurm", "", "--using kuberay"])
def test_a_script_gets_a_rank_on_each_agent(tmp_path, target):
    if target == "slurm":
        said = run_deploy("slurm", SCRIPT, "--out", tmp_path, "--memory=1Gi", "--nodes=3").output
        text = (tmp_path / "job.yaml").read_text()
    else:
        objects = generate(tmp_path, SCRIPT, f"--name a --agents 3 {target}")
        said = (tmp_path / "README.md").read_text()
        text = objects["ConfigMap/a-job"].get("data")["job.yaml"]
    job = yaml.safe_load(text)
    assert job["ranks"] == job["agents"]["local"] + job["agents"]["remote"] == 3
    assert "Global batch size: 3 times" in said
    assert "Warning" not in said


@pytest.mark.parametrize(("option", "most_gib"), [("", 48), ("--checkpoint-size 100Mi", 1)])
def test_the_memory_of_agents_does_not_add_up_in_the_coordinator(tmp_path, option, most_gib):
    objects = generate(tmp_path, SCRIPT, f"--name a --agents 8 --memory 48Gi {option}")
    assert requested_bytes(objects["Job/a-coordinator"].body) <= most_gib * GIB
    storage = objects["PersistentVolumeClaim/a-runs"].get("spec.resources.requests.storage")
    assert parse_quantity(storage) <= 2 * most_gib * GIB


@pytest.mark.parametrize("option", ["--set ranks=2", "--wait 2"])
def test_unused_agents_are_announced(tmp_path, option):
    generate(tmp_path, SCRIPT, f"--agents 3 {option}")
    assert " unused." in (tmp_path / "README.md").read_text()


def test_a_run_cannot_wait_for_more_agents_than_it_gets(tmp_path):
    options = "--memory=1Gi", "--agents=2", "--wait=3"
    assert "at most 2" in run_deploy("kubernetes", JOB, "--out", tmp_path, *options).output


@pytest.mark.parametrize("source", [RUN, "team/model-1.5B"])
def test_slurm_refuses_to_serve(tmp_path, source):
    done = run_deploy("slurm", source, "--out", tmp_path)
    assert done.exit_code == 2
    assert refusal("slurm/serving") in done.output
