"""The files for Kubernetes and Slurm request resources for a shard, and their commands train."""

import pytest

from coterie.launch import measure_needs
from tests.support.deployments import run_deploy
from tests.support.schedulers import (
    container_of,
    manifests_of,
    requested_bytes,
    train_with_kubernetes,
    train_with_slurm,
)
from tests.support.split_runs import check_undisturbed, write_job


@pytest.mark.parametrize("options", [[], ["--memory=1Gi"], ["--set=agents={memory: 20Gi}"]])
def test_stages_plan_with_the_memory_that_they_request(tmp_path, monkeypatch, options):
    monkeypatch.setattr(measure_needs, "measure_training", None)
    objects = manifests_of(write_job(tmp_path), tmp_path / "out", "--agents=3", *options)
    agents = objects["Deployment/run-agent"]
    assert container_of(agents)["args"][-2:] == ["--memory", f"{requested_bytes(agents):.0f}"]
    assert container_of(objects["Job/run-coordinator"])["args"][2:4] == ["--wait", "2"]


@pytest.mark.parametrize(
    ("path", "is_outside"),
    [("/home/a.jsonl", True), ("../a.jsonl", True), ("/data/a.jsonl", False), ("a.jsonl", False)],
)
def test_the_instructions_name_what_a_language_model_needs(tmp_path, path, is_outside):
    job = tmp_path / "job.yaml"
    task = f"{{kind: language_model, model: a/b, train: {path}}}"
    rest = "optimizer: {call: 'torch.optim:SGD'}\nbatch: 8\nuntil: {steps: 1}"
    job.write_text(f"name: run\ntask: {task}\n{rest}")
    options = ("--code=image", "--memory=1Gi")
    text = run_deploy("kubernetes", job, "--out", tmp_path / "out", *options).output
    manifests_of(job, tmp_path / "out", *options, "--data=image")
    assert "transformers" in (tmp_path / "out/image/requirements.txt").read_text()
    assert (f"`task.train` names {path}" in text) == is_outside


def test_kuberay_keeps_a_worker_for_each_stage(tmp_path):
    objects = manifests_of(write_job(tmp_path), tmp_path / "out", "--using=kuberay", "--memory=1Gi")
    (workers,) = objects["RayJob/run"]["spec"]["rayClusterSpec"]["workerGroupSpecs"]
    assert workers["minReplicas"] == 2
    assert f"memory: {2**30}" in objects["ConfigMap/run-job"]["data"]["job.yaml"]


@pytest.mark.parametrize(
    ("option", "message"),
    [
        ("--nodes=1", "`task.stages` needs at least 2 agents"),
        ("--set=task.stages=9", "only 4 blocks"),
        ("--set=agents={memory: 100MB}", "does not fit"),
        ("--set=share_data=false", "`share_data` is off"),
    ],
)
def test_a_split_that_cannot_run_gets_no_files(tmp_path, option, message):
    done = run_deploy("slurm", write_job(tmp_path), "--out", tmp_path / "out", option)
    assert message in " ".join(done.output.split())
    assert not (tmp_path / "out").exists()


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.cold  # The peak memory of a copy says nothing about that of a pod.
@pytest.mark.parametrize("train", [train_with_kubernetes, train_with_slurm])
def test_the_generated_commands_train_a_users_model(tmp_path, train):
    job = write_job(tmp_path)
    check_undisturbed(train(job, tmp_path), job)


def test_a_server_that_would_lack_its_base_model_is_refused(tmp_path):
    (tmp_path / "base").mkdir()
    task = "{kind: language_model, model: base, train: a.jsonl}"
    rest = "optimizer: {call: 'torch.optim:SGD'}\nbatch: 8\nuntil: {steps: 1}"
    (job := tmp_path / "job.yaml").write_text(f"name: run\ntask: {task}\n{rest}")
    words = ("kubernetes", job, "--serve", "--out", tmp_path / "out", "--memory=1Gi")
    assert "would lack the base model base" in run_deploy(*words).output
    assert run_deploy(*words, "--code=image").exit_code == 0
