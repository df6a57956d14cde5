"""The files for Kubernetes and Slurm request resources for a shard, and their commands train."""

import base64
import re

import pytest

from coterie.deploy.check.manifests import read_manifests
from coterie.deploy.check.report import check_folder
from coterie.deploy.needs import parse_quantity
from coterie.launch import measure_needs
from coterie.runs.log.event_log import read
from tests.deploy.test_slurm import submitted
from tests.support.deployments import program, run_deploy
from tests.support.private_network import private_network
from tests.support.split_runs import TIMEOUT_S, check_undisturbed, write_job


def manifests_of(job, out, *options):
    done = run_deploy("kubernetes", job, "--out", out, *options)
    assert done.exit_code == 0, done.output
    assert not check_folder(out, program()).problems
    return {f"{each.kind}/{each.name}": each.body for each in read_manifests(out)[0]}


def container_of(workload):
    return workload["spec"]["template"]["spec"]["containers"][0]


def requested_bytes(workload):
    return parse_quantity(container_of(workload)["resources"]["requests"]["memory"])


def train_with_kubernetes(job, folder):
    """Run each pod's command on its own host, with folders in place of its mounts."""
    objects = manifests_of(job, folder / "out", "--code=volume:code")
    coordinator, agents = objects["Job/run-coordinator"], objects["Deployment/run-agent"]

    def local(text):
        text = re.sub(r"(?<!\S)/app\b", str(job.parent), text)
        return re.sub(r"^/(?=(job|keys|runs)\b)", f"{folder}/", text)

    secret = objects["Secret/run-keys"]
    keys = {name: base64.b64decode(key).decode() for name, key in secret["data"].items()}
    for mount, files in {"job": objects["ConfigMap/run-job"]["data"], "keys": keys}.items():
        (folder / mount).mkdir()
        for name, text in files.items():
            (folder / mount / name).write_text(local(text))
            (folder / mount / name).chmod(0o440)
    workloads = [coordinator, *[agents] * agents["spec"]["replicas"]]
    with private_network(folder, *(f"pod-{n}" for n in range(len(workloads)))) as pods:
        (folder / "hosts").write_text(f"127.0.0.1 localhost\n{pods[0].address} run\n")
        commands = []
        for pod, workload in zip(pods, workloads, strict=True):
            pod.shell(f"mount --bind {folder / 'hosts'} /etc/hosts")  # stands in for the Service
            commands.append(pod.start(*map(local, container_of(workload)["args"])))
        for command in commands:
            assert command.wait(TIMEOUT_S) == 0, command.output
    peaks = [e for e in read(folder / "runs/run/events.jsonl") if e["kind"] == "peak_memory"]
    assert len(peaks) == len(workloads)
    for peak in peaks:
        workload = coordinator if peak["process"] == "coordinator" else agents
        assert peak["peak_bytes"] < requested_bytes(workload)
    return folder / "runs/run"


def train_with_slurm(job, folder):
    """Run the batch script with stand-ins for `srun` and `scontrol`."""
    done = run_deploy("slurm", job, "--out", folder / "out", "--runs", folder / "runs")
    assert done.exit_code == 0, done.output
    with submitted(folder / "out/train.sbatch", folder) as script:
        assert script.wait(TIMEOUT_S) == 0
    assert read(folder / "runs/run/events.jsonl")[-2]["shares"].keys() == {"a-0", "b-0"}
    return folder / "runs/run"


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
    manifests_of(job, tmp_path / "out", "--code=image", "--memory=1Gi")
    text = (tmp_path / "out/README.md").read_text()
    assert "EXTRAS=llm" in text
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
@pytest.mark.long
@pytest.mark.parametrize("train", [train_with_kubernetes, train_with_slurm])
def test_the_generated_commands_train_a_users_model(tmp_path, train):
    job = write_job(tmp_path)
    check_undisturbed(train(job, tmp_path), job)
