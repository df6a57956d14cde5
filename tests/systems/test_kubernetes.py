"""The generated manifests work on a real cluster with two nodes. Run `nox -s kubernetes`."""

import json
import os
import random
import re
import secrets
import shutil
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from threading import Event

import psutil
import pytest
import yaml

from coterie.deploy.check.report import check_folder
from coterie.deploy.needs import MIB, parse_quantity
from tests.containers.cluster import ask, events, run
from tests.containers.hub_model import cache_as_hub_model, generated_text, served_text
from tests.support import cluster_workloads as workloads
from tests.support.deployments import ROOT, printed_steps, program, run_deploy

FOLDER = os.environ.get("KUBERNETES_FOLDER")
SCRIPT = Path(__file__).with_name("kubernetes.sh")
DIGITS = ROOT / "tests/containers/job/job.yaml"
TIMEOUT_S = 400

pytestmark = [
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.skipif(not FOLDER, reason="needs the cluster of tests/systems/kubernetes.sh"),
]


def wait_for(find):
    deadline_s = time.monotonic() + TIMEOUT_S
    while not (found := find()):
        assert time.monotonic() < deadline_s, f"It did not happen within {TIMEOUT_S} s."
        time.sleep(3)
    return found


class Namespace:
    """Runs kubectl in a namespace that enforces the restricted Pod Security Standard."""

    def __init__(self, folder):
        self.folder = folder
        self.name = f"test-{secrets.token_hex(3)}"
        self("create", "namespace", self.name)
        self("label", "namespace", self.name, "pod-security.kubernetes.io/enforce=restricted")

    def __call__(self, *words):
        return run("kubectl", "--namespace", self.name, *words)

    def get(self, *words):
        return json.loads(self("get", *words, "--output", "json"))

    def apply(self, source, *options, cores="1"):
        """Deploy a job, with another CPU request for each agent or server."""
        out = self.folder / ("serve" if "--serve" in options else "train")
        options = ("--memory=1Gi", "--force", "--code=files", *options)
        done = run_deploy("kubernetes", source, "--out", out, *options)
        assert done.exit_code == 0, done.output
        file = out / ("server.yaml" if "--serve" in options else "agents.yaml")
        assert "cpu: '1'" in file.read_text()
        file.write_text(file.read_text().replace("cpu: '1'", f"cpu: '{cores}'"))
        self("apply", "--kustomize", out)

    def prepare(self, project, source, *options):
        """Write the manifests as a user does, and load their image. Return the other commands."""
        options += ("--namespace", self.name)
        out = self.folder / "out"
        print(run("coterie", "deploy", "kubernetes", source, "--out", out, *options, cwd=project))
        run(SCRIPT, "build", out)
        return printed_steps(out)[1:]

    def follow(self, commands):
        print(run("sh", "-ec", commands, cwd=self.folder / "out", timeout=TIMEOUT_S))

    def pods(self, component):
        return self.get("pods", "--selector", f"app.kubernetes.io/component={component}")["items"]

    def ready_nodes(self, component):
        """Return the node of each pod that is ready and is not being deleted."""
        pods = [p for p in self.pods(component) if "deletionTimestamp" not in p["metadata"]]
        return sorted(pod["spec"]["nodeName"] for pod in pods if "Ready" in conditions(pod))

    def wait_for_end(self, job):
        name = f"job/{job}-coordinator"
        return wait_for(lambda: conditions(self.get(name)) & {"Complete", "Failed"}).pop()

    def volume(self, job):
        """Return the folder behind a job's claim. Its name starts with that of its node."""
        name = wait_for(lambda: self.get(f"pvc/{job}-runs")["spec"].get("volumeName"))
        return Path(FOLDER, "state/volumes", name)

    def client(self, job):
        """Return a function that sends a request through the server's Service."""
        address = self.get(f"service/{job}-serve")["spec"]["clusterIP"]
        token = (self.folder / "serve/keys/token").read_text()
        return lambda path, body=None: json.loads(ask(f"http://{address}:8080{path}", token, body))


def conditions(body):
    return {c["type"] for c in body["status"].get("conditions", ()) if c["status"] == "True"}


@pytest.fixture
def kubectl(tmp_path):
    namespace = Namespace(tmp_path)
    yield namespace
    print(namespace("get", "pods,jobs,hpa", "--output", "wide"))
    for node in ("node1", "node2"):
        run(SCRIPT, "on", node)
        namespace("uncordon", node)
    namespace("delete", "deployments,jobs,hpa", "--all")
    namespace("delete", "pods", "--all", "--grace-period=1", "--wait=false")
    namespace("wait", "--for=condition=Ready", "nodes", "--all", f"--timeout={TIMEOUT_S}s")


@pytest.fixture(scope="module")
def sales(tmp_path_factory):
    """The job that `coterie init` writes for a table."""
    folder = tmp_path_factory.mktemp("sales")
    rng = random.Random(0)
    points = [(rng.random(), rng.random()) for _ in range(300)]
    rows = [f"{x:.4f},{z:.4f},{'高' if x > z else '低'}\n" for x, z in points]
    (folder / "sales.csv").write_text("".join(["x,z,kind\n", *rows]), encoding="utf-8")
    run(sys.executable, "-m", "coterie.cli", "init", "sales.csv", "--label", "kind", cwd=folder)
    return folder / "sales.yaml"


@contextmanager
def sending(request, pause_s=0.2):
    """Send requests until the block ends, and fail if a single one does."""
    is_over = Event()

    def send():
        responses = [request()]
        while not is_over.wait(pause_s):
            responses.append(request())
        return responses

    with ThreadPoolExecutor(1) as pool:
        sent = pool.submit(send)
        try:
            yield
        finally:
            is_over.set()
        print(f"{len(sent.result())} requests, none of which failed")
        assert all(response == sent.result()[0] for response in sent.result())


@pytest.fixture
def project(tmp_path):
    return workloads.write_project(tmp_path / "project")


def used_bytes():
    """Return each pod's memory, which counts shared pages and mapped libraries once."""
    own_bytes, mapped_bytes = Counter(), Counter()
    init = psutil.Process(int(Path(FOLDER, "state/pid").read_text()))
    for process in init.children(recursive=True):
        with suppress(OSError, KeyError):
            mounts = Path(f"/proc/{process.pid}/mountinfo").read_text()
            if found := re.search(r"/pods/([^/]+)/containers/\S+ /dev/termination", mounts):
                text = Path(f"/proc/{process.pid}/smaps_rollup").read_text()
                sizes = {key: 1024 * int(n) for key, n in re.findall(r"(\w+): +(\d+) kB", text)}
                own_bytes[found[1]] += sizes["Pss_Anon"]
                mapped_bytes |= Counter({found[1]: sizes["Rss"] - sizes["Anonymous"]})
    return own_bytes + mapped_bytes


@contextmanager
def checking_memory(kubectl):
    """Check that each pod stays within its limit, and requests at most twice its peak."""
    is_over = Event()

    def sample():
        peaks = used_bytes()
        while not is_over.wait(0.3):
            peaks |= used_bytes()
        return peaks

    with ThreadPoolExecutor(1) as pool:
        sampled = pool.submit(sample)
        try:
            yield
        finally:
            is_over.set()
    wrong = []
    for pod in kubectl.get("pods")["items"]:
        (container,) = pod["spec"]["containers"]
        requested = parse_quantity(container["resources"]["requests"]["memory"])
        peak = sampled.result()[pod["metadata"]["uid"]]
        print(
            f"{container['name']}: requested {requested / MIB:.0f} MiB, peak {peak / MIB:.0f} MiB"
        )
        if not peak / 2 <= requested <= 2 * peak:
            wrong.append(container["name"])
    assert not wrong


def check_results(kubectl, training, expected):
    """Compare the fetched files with those of two local agents, and return the run folder."""
    folder = kubectl.folder / "out/results" / training.name
    found = training.result(folder, folder.with_name(f"{training.name}-files"))
    workloads.assert_same_result(found, expected)
    return folder


@pytest.mark.parametrize("kind", workloads.TRAININGS)
def test_the_printed_commands_give_the_local_result(kubectl, project, kind):
    training = workloads.TRAININGS[kind]
    expected = training.run_locally(project)  # It also measures the memory of a script.
    for folder in {Path(name).parent for name in training.outputs}:
        shutil.rmtree(project / folder)
    options = ["--code=image"] if kind == "trainer" else []
    start, fetch = kubectl.prepare(project, training.source, *training.options, *options)
    with checking_memory(kubectl):
        kubectl.follow(start)
    nodes = {pod["metadata"]["name"]: pod["spec"]["nodeName"] for pod in kubectl.pods("agent")}
    kubectl.follow(fetch)
    folder = check_results(kubectl, training, expected)
    assert {nodes[name] for name in workloads.working_agents(folder)} == {"node1", "node2"}


@pytest.mark.parametrize("kind", ["job", "ddp"])
def test_a_training_outlives_a_node(kubectl, tmp_path, kind):
    project = workloads.write_project(tmp_path / "project", ddp_epochs=20)
    training = workloads.TRAININGS[kind]
    if kind == "job":  # An epoch takes under 0.1 s, and the run must last until the node is cut.
        training = replace(training, options=(*training.options, "--set=until={minutes: 1}"))
    _, fetch = kubectl.prepare(project, training.source, "--memory=1Gi", *training.options)
    kubectl.follow("kubectl apply -k .")
    volume = kubectl.volume(training.name)
    wait_for(lambda: events(volume / training.name, "progress"))
    run(SCRIPT, "off", "node2" if volume.name.startswith("node1") else "node1")
    assert kubectl.wait_for_end(training.name) == "Complete"
    kubectl.follow(fetch)
    folder = kubectl.folder / "out/results" / training.name
    assert events(folder, "summary")[-1]["kills_survived"] == 1
    if kind == "job":  # The lost agent's samples move to a later step, which changes the weights.
        workloads.assert_no_sample_is_lost(folder)
    else:
        check_results(kubectl, training, training.run_locally(project))


def test_the_head_of_kuberay_has_a_scripts_folder_on_the_volume(kubectl, project):
    """There is no operator here, so the head's pod runs a shell in place of Ray."""
    _, fetch = kubectl.prepare(project, "ddp.py", "--using=kuberay", "--memory=1Gi")
    out = kubectl.folder / "out"
    job = yaml.safe_load((out / "rayjob.yaml").read_text())
    pod = job["spec"]["rayClusterSpec"]["headGroupSpec"]["template"]
    pod["metadata"]["name"] = "head"
    pod["spec"]["restartPolicy"] = "Never"
    command = "mkdir out /runs/ddp && cp ddp.py ~/ray_bootstrap_config.yaml out"
    pod["spec"]["containers"][0]["command"] = ["sh", "-c", command]
    (out / "rayjob.yaml").write_text(yaml.safe_dump({"apiVersion": "v1", "kind": "Pod", **pod}))
    kubectl.follow("kubectl apply -k .")
    wait_for(lambda: kubectl.get("pod/head")["status"]["phase"] in ("Succeeded", "Failed"))
    kubectl.follow(fetch)
    written = {path.name for path in (out / "results/ddp-files/out").iterdir()}
    assert written == {"ddp.py", "ray_bootstrap_config.yaml"}


def test_a_hub_model_is_served_on_both_nodes(kubectl, project, tmp_path, monkeypatch):
    name = cache_as_hub_model(project / workloads.MODEL, tmp_path / "hub", monkeypatch)
    (start,) = kubectl.prepare(project, name, "--max-replicas=2")
    token = (tmp_path / "out/keys/token").read_text()
    with checking_memory(kubectl):
        kubectl.follow(start.rpartition("kubectl")[0])  # The last command forwards a port.
        wait_for(lambda: kubectl.ready_nodes("server") == ["node1", "node2"])
        texts = [
            served_text(pod["status"]["podIP"], token, "base") for pod in kubectl.pods("server")
        ]
    assert texts == [generated_text(project / workloads.MODEL)] * 2


def test_tolerations_selectors_and_secrets_take_effect(kubectl, project):
    (script := project / "scripts/ddp.py").parent.mkdir()
    shutil.move(project / "shop.py", script.parent)
    script.write_text(f"{(project / 'ddp.py').read_text()}\nassert os.environ['LR'] == '0.01'\n")
    kubectl("create", "secret", "generic", "settings", "--from-literal=LR=0.01")
    options = (
        "--memory=1Gi",
        "--agents=1",
        "--secret=settings",
        "--node-selector=kubernetes.io/hostname=node2",
    )
    kubectl("taint", "node", "node2", "team=ml:NoSchedule")
    try:
        (nodes := kubectl.folder / "nodes.yaml").write_text(kubectl("get", "nodes", "-o", "yaml"))
        check = partial(check_folder, kubectl.folder / "out", program(), nodes=nodes)
        kubectl.prepare(project, script, *options)
        assert "the taints team" in check().problems[0].text
        start, fetch = kubectl.prepare(project, script, *options, "--toleration=team=ml")
        assert not check().problems
        kubectl.follow(start)
        assert kubectl.wait_for_end("ddp") == "Complete"
        assert {pod["spec"]["nodeName"] for pod in kubectl.get("pods")["items"]} == {"node2"}
        kubectl.follow(fetch)
        assert (kubectl.folder / "out/results/ddp-files/out/rank-0.txt").is_file()
    finally:
        kubectl("taint", "node", "node2", "team-")


def test_the_cluster_has_no_route_out():
    routes = run("ip", "route").splitlines()
    assert [each for each in routes if not each.startswith(("10.96.", "10.244.", "192.0.2."))] == []


@pytest.mark.parametrize("kind", ["table", "script"])
def test_a_job_that_cannot_start_fails_with_its_reason(kubectl, sales, tmp_path, kind):
    if kind == "table":
        kubectl.apply(sales, "--set", "task.train=/data/missing.csv")
    else:
        (tmp_path / "sales.py").write_text("open('missing.csv')\n")
        kubectl.apply(tmp_path / "sales.py")
    assert kubectl.wait_for_end("sales") == "Failed"
    (pod,) = kubectl.pods("coordinator")
    print(message := pod["status"]["containerStatuses"][0]["state"]["terminated"]["message"])
    assert "missing.csv" in message
    assert "missing.csv" in kubectl("logs", "job/sales-coordinator")


def test_servers_outlive_the_node_of_their_volume_and_scale(kubectl, sales):
    kubectl.apply(sales, "--agents=1")
    assert kubectl.wait_for_end("sales") == "Complete"
    kubectl("scale", "deployment/sales-agent", "--replicas=0")
    home = kubectl.volume("sales").name.partition("-")[0]
    (other,) = {"node1", "node2"} - {home}
    kubectl.apply(sales, "--serve", "--max-replicas=3", cores="0.1")
    wait_for(lambda: kubectl.ready_nodes("server") == ["node1", "node2"])
    client = kubectl.client("sales")

    def predict(num_rows=1):
        return client("/v1/models/sales:predict", {"instances": [{"x": 0.9, "z": 0.1}] * num_rows})

    print(predict())
    with sending(predict):
        drain = ("drain", home, "--delete-emptydir-data", f"--timeout={TIMEOUT_S}s")
        kubectl(*drain)
        wait_for(lambda: kubectl.ready_nodes("server") == [other, other])
        assert not kubectl.ready_nodes("weights")
        kubectl("uncordon", home)
        kubectl("rollout", "restart", "deployment/sales-serve")
        kubectl("rollout", "status", "deployment/sales-serve", f"--timeout={TIMEOUT_S}s")
    assert kubectl.ready_nodes("server") == ["node1", "node2"]

    before = predict()
    run(SCRIPT, "off", home)
    wait_for(lambda: kubectl.ready_nodes("server") == [other, other])
    assert predict() == before

    assert kubectl.get("deployment/sales-serve")["spec"]["replicas"] == 2
    with sending(lambda: predict(2000), pause_s=0.0):
        wait_for(lambda: kubectl.get("deployment/sales-serve")["spec"]["replicas"] == 3)
        print(kubectl("get", "hpa"))
    wait_for(lambda: kubectl.ready_nodes("server") == [other] * 3)


def test_serving_preempts_training_and_follows_its_weights(kubectl):
    for name, value in (("training", 10), ("serving", 1000)):
        kubectl("create", "priorityclass", f"{kubectl.name}-{name}", f"--value={value}")
    options = ("--set=agents.use_all=true", "--wait=1", f"--priority-class={kubectl.name}-training")
    kubectl.apply(DIGITS, *options, cores="7.4")
    folder = kubectl.volume("digits") / "digits"

    def wait_for_rounds(num_agents):
        since_s = time.time()
        wait_for(
            lambda: any(
                len(e["leases"]) == num_agents for e in events(folder, "committed", since_s)
            )
        )

    wait_for_rounds(2)
    options = ("--serve", "--replicas=1", "--max-replicas=1", "--step=latest")
    kubectl.apply(DIGITS, *options, f"--priority-class={kubectl.name}-serving")
    wait_for(lambda: kubectl.ready_nodes("server"))
    assert Counter(pod["status"]["phase"] for pod in kubectl.pods("agent"))["Pending"] == 1
    assert kubectl.get("events", "--field-selector=reason=Preempted")["items"]
    wait_for_rounds(1)

    kubectl("delete", "pod", "--selector=app.kubernetes.io/component=coordinator")
    wait_for(lambda: events(folder, "run")[-1].get("resumed_round"))
    wait_for_rounds(1)
    client = kubectl.client("digits")
    first = int(client("/v2/models/digits")["versions"][0])
    wait_for(lambda: int(client("/v2/models/digits")["versions"][0]) > first)
