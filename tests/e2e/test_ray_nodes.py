"""Two Ray nodes, of which the second lacks the project, give the result of two local agents."""

import json
import os
import re
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import chdir, contextmanager, suppress
from pathlib import Path
from threading import Event

import pytest
import yaml

from benchmarks.testbed import hosts as beds
from benchmarks.testbed.links import why_unshaped
from coterie.deploy.check.manifests import read_manifests
from coterie.deploy.needs import parse_quantity
from coterie.runs.log.event_log import read
from tests.containers import hub_model
from tests.support import cluster_workloads as workloads
from tests.support.cluster_workloads import TRAININGS, assert_same_result, write_project
from tests.support.deployments import run_deploy
from tests.support.ray_bed import ray_bed
from tests.support.ray_guard import starts_ray, why_no_ray

WHY = why_no_ray() or why_unshaped()
pytestmark = [
    pytest.mark.processes,
    pytest.mark.slow,
    starts_ray,
    pytest.mark.skipif(bool(WHY), reason=f"no cluster can be laid here: {WHY}"),
]
HEAD, WORKER = "head", "worker"
READS_SETTINGS = """
extra = Path("extra.txt").read_text() if os.path.exists("extra.txt") else "default"
Path(f"out/settings-{rank}.txt").write_text(f"{rate} {extra}")
print("The token is", os.environ.get("TOKEN"))
"""
# KubeRay passes the same configuration to Ray Serve.
SERVE_AND_ASK = """
import json, sys, time
import ray, requests
from ray import serve
from ray.serve.context import _get_global_client
from ray.serve.schema import ServeDeploySchema

config, body, hosts = json.loads(sys.argv[1])
ray.init(log_to_driver=False)
serve.start(proxy_location="EveryNode", http_options={"host": "0.0.0.0"})
try:
    # Ray's own wait gives up after a minute, which is too short for a busy machine.
    _get_global_client().deploy_apps(ServeDeploySchema(**config))
    name = config["applications"][0]["name"]
    while serve.status().applications[name].status in ("NOT_STARTED", "DEPLOYING"):
        time.sleep(1)
    (application,) = _get_global_client().get_serve_details()["applications"].values()
    nodes = [each["node_ip"] for each in application["deployments"]["model"]["replicas"]]
    while [*serve.status().proxies.values()] != ["HEALTHY"] * len(hosts):
        time.sleep(0.2)
    headers = {"Authorization": f"Bearer {sys.argv[2]}"}
    urls = [f"http://{host}:8000/v1/completions" for host in hosts]
    responses = [requests.post(url, json=body, headers=headers).json() for url in urls]
    with open("served.json", "w") as file:
        json.dump([nodes, responses], file)
finally:
    serve.shutdown()
"""


@pytest.fixture(scope="module")
def projects(tmp_path_factory):
    return tmp_path_factory.mktemp("projects")


@pytest.fixture(scope="module")
def cluster(projects):
    with beds.testbed([beds.Host(HEAD), beds.Host(WORKER)]) as bed, ray_bed(bed, HEAD) as cluster:
        cluster.start(HEAD)
        cluster.watch()
        assert cluster.await_alive(HEAD, True), cluster.words()
        cluster.start(WORKER, hidden=projects)
        assert cluster.await_alive(WORKER, True), cluster.words()
        yield cluster


@pytest.fixture
def project(projects, tmp_path):
    return write_project(projects / tmp_path.name)


def start(cluster, project, *words, **variables):
    variables |= cluster.env | {"RAY_ADDRESS": cluster.address}
    variables["PATH"] = os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]])
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with chdir(project):
        return cluster.bed.run(HEAD, words, variables, **pipes)


def run(cluster, project, *words, fails=False, **variables):
    process = start(cluster, project, *words, **variables)
    output = "".join(process.communicate(timeout=600))
    print(output)
    assert bool(process.returncode) == fails
    return " ".join(output.split())


def below(root, text):
    """Move the folders of a pod below `root`."""
    return re.sub(r"(?<![\w/])/(app|job|runs|keys|models)\b", rf"{root}/\1", text)


def worker_bytes(cluster):
    """Return the worker node's memory, which counts shared pages and mapped libraries once."""
    own_bytes = mapped_bytes = 0
    for process in cluster.processes(WORKER):
        with suppress(OSError, KeyError):
            text = Path(f"/proc/{process.pid}/smaps_rollup").read_text()
            sizes = {key: 1024 * int(n) for key, n in re.findall(r"(\w+): +(\d+) kB", text)}
            own_bytes += sizes["Pss_Anon"]
            mapped_bytes = max(mapped_bytes, sizes["Rss"] - sizes["Anonymous"])
    return own_bytes + mapped_bytes


@contextmanager
def measuring_worker(cluster):
    """Yield a list that receives samples of the worker node's memory."""
    samples = []
    is_over = Event()

    def sample():
        while not is_over.wait(2):
            samples.append(worker_bytes(cluster))

    with ThreadPoolExecutor(1) as pool:
        sampling = pool.submit(sample)
        try:
            yield samples
        finally:
            is_over.set()
        sampling.result()


def manifest_of(kind, objects):
    return next(each for name, each in objects.items() if name.startswith(f"{kind}/"))


@pytest.mark.parametrize("name", TRAININGS)
def test_the_entry_command_for_kuberay_gives_the_local_result(name, cluster, project, tmp_path):
    training = TRAININGS[name]
    pod = project.with_suffix(".pod")
    shutil.copytree(project, pod / "app")
    expected = training.run_locally(project)  # `deploy` takes the memory from this run.
    options = ("--using=kuberay", "--code=image", f"--out={tmp_path}", *training.options)
    with chdir(project):
        assert run_deploy("kubernetes", training.source, *options).exit_code == 0
    objects = {f"{each.kind}/{each.name}": each for each in read_manifests(tmp_path)[0]}
    (pod / "job").mkdir()
    job = objects[f"ConfigMap/{training.name}-job"].get("data")["job.yaml"]
    (pod / "job/job.yaml").write_text(below(pod, job))
    ray_job = manifest_of("RayJob", objects)
    with measuring_worker(cluster) as used_bytes:
        run(cluster, pod / "app", "sh", "-c", below(pod, ray_job.get("spec.entrypoint")))
    folder = pod / "runs" / training.name
    assert workloads.working_agents(folder) == cluster.living()
    assert_same_result(training.result(folder, pod / "app"), expected)
    (worker,) = (each.containers[0] for each in ray_job.pods if "workerGroupSpecs" in each.path)
    requested_bytes = parse_quantity(worker["resources"]["requests"]["memory"])
    print(f"The worker requests {requested_bytes / max(used_bytes):.2f} times its peak.")
    assert max(used_bytes) < requested_bytes <= 2 * max(used_bytes)


def test_a_hub_model_is_served_on_both_nodes(cluster, project, tmp_path, monkeypatch):
    model = project / workloads.MODEL
    name = hub_model.cache_as_hub_model(model, project / "hub", monkeypatch)
    options = ("--using=kuberay", "--replicas=2", "--cpus=1", "--memory=1Gi", f"--out={tmp_path}")
    run(cluster, project, "coterie", "deploy", "kubernetes", name, *options)
    shutil.copytree(model, tmp_path / "models" / model.name)  # as in the image
    service = yaml.safe_load((tmp_path / "rayservice.yaml").read_text())
    config = yaml.safe_load(below(tmp_path, service["spec"]["serveConfigV2"]))
    body = {"prompt": hub_model.PROMPT, "max_tokens": hub_model.NUM_TOKENS, "temperature": 0}
    order = json.dumps([config, body | {"model": model.name}, [*cluster.living()]])
    token = (tmp_path / "keys/token").read_text().strip()
    run(cluster, tmp_path, sys.executable, "-c", SERVE_AND_ASK, order, token)
    nodes, responses = json.loads((tmp_path / "served.json").read_text())
    assert {*nodes} == cluster.living()
    texts = [each["choices"][0]["text"] for each in responses]
    assert texts == [hub_model.generated_text(model)] * 2


def test_finetune_sends_its_samples_and_its_base_model(cluster, project):
    options = ("--engine=ray", "--name=tuned", "--steps=8", *TRAININGS["fine-tuning"].options)
    run(cluster, project, "coterie", "finetune", workloads.MODEL, "chats.jsonl", *options)
    assert workloads.working_agents(project / "runs/tuned") == cluster.living()


def test_a_script_gets_what_was_declared_or_stops(cluster, project):
    script = project / "ddp.py"
    script.write_text(f"import os\nrate = os.getenv('LR')\n{script.read_text()}{READS_SETTINGS}")
    words = ("coterie", "run", "--engine", "ray", "--ray-address", cluster.address)
    words += ("--ranks=1", f"--set=engine.devices=[{cluster.bed.address_of(WORKER)}]")
    output = run(cluster, project, *words, "ddp.py", LR="0.01", fails=True)
    assert "read the variable LR" in output
    (project / "extra.txt").write_text("mine")
    output = run(cluster, project, *words, "ddp.py", fails=True)
    assert "looked for extra.txt" in output
    words += ("--env", "LR", "--secret", "TOKEN", "--input", "extra.txt")
    output = run(cluster, project, *words, "ddp.py", LR="0.01", TOKEN="s3cret-value")
    assert [each.read_text() for each in project.glob("out/settings-*")] == ["0.01 mine"]
    assert "The token is ***" in output
    stored = (each for each in project.glob("runs/**/*") if each.is_file())
    assert not [each for each in stored if b"s3cret" in each.read_bytes()]


def test_a_result_beside_the_project_is_named(cluster, project):
    script = project / "ddp.py"
    script.write_text(f"{script.read_text()}Path('../beside.txt').write_text('result')\n")
    devices = f"--set=engine.devices=[{cluster.bed.address_of(WORKER)}]"
    output = run(cluster, project, "coterie", "run", "--engine=ray", "--ranks=1", devices, "ddp.py")
    assert "beside.txt" in output
    assert "outside the project folder" in output


def test_a_lost_node_counts_as_a_failure_and_loses_no_sample(cluster, project):
    """This comes last, because the worker does not return."""
    slow = {"call": "shop:from_disk", "with": {"ms_per_sample": 5.0}}
    options = (*TRAININGS["job"].options, f"--set=task.train={slow}", "--steps=80", "--json")
    process = start(cluster, project, "coterie", "train", "small.yaml", "--engine=ray", *options)
    log = project / "runs/small/events.jsonl"
    while not (log.exists() and any(event["kind"] == "epoch" for event in read(log))):
        assert process.poll() is None, process.communicate()
        time.sleep(0.2)
    cluster.bed.cut(WORKER)
    cluster.kill(WORKER)
    output, errors = process.communicate(timeout=600)
    assert process.returncode == 0, errors
    summary = json.loads(output.splitlines()[-1])
    assert (summary["steps"], summary["kills_survived"]) == (80, 1)
    workloads.assert_no_sample_is_lost(project / "runs" / "small")
