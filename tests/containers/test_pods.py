import json
import re
import shlex
import time
from pathlib import Path

import pytest
import torch

from tests.containers.cluster import IMAGE, ask, coterie, events, exit_code, logs, run, wait_for
from tests.containers.job import slow_digits

JOB = Path(__file__).with_name("job") / "job.yaml"
PIXELS, LABELS = slow_digits.held_out().tensors
CUT_S = 120


def served_accuracy(address, token):
    url = f"http://{address}:8080/v1/models/digits:predict"
    answer = json.loads(ask(url, token, {"instances": PIXELS.tolist()}))
    return slow_digits.accuracy(torch.tensor(answer["predictions"]), LABELS)


def pod_of(agent):
    """A new pod is a new machine, so its agent gets a suffix if the pod's name is taken."""
    return agent.partition("-")[0]


def wait_for_work(folder, cause, *names):
    """Wait until exactly the agents of these pods train."""
    since_s = time.time()

    def rounds():
        assert not events(folder, "stopped", since_s)
        committed = events(folder, "committed", since_s)
        return [e for e in committed if sorted(map(pod_of, e["leases"])) == sorted(names)]

    print(
        f"{cause}: {', '.join(names)} train after {wait_for(rounds)[0]['time_s'] - since_s:.1f} s"
    )


@pytest.mark.parametrize("strategy", ["auto", "parameter-server"])
def test_training_outlives_its_pods_and_is_served(cluster, strategy):
    settings = ("--set", f"strategy={strategy}", "--set", "agents.use_all=true", "--wait=1")
    cluster.apply(JOB, *settings)
    folder = cluster.folder / "digits-runs" / "digits"
    ann = cluster.start("Deployment", "digits-agent", "ann")
    wait_for(lambda: "waiting for a run" in logs(ann))
    first = cluster.start("Job", "digits-coordinator", "first")
    wait_for_work(folder, "start", "ann")
    bob = cluster.start("Deployment", "digits-agent", "bob")
    wait_for_work(folder, "scaled up", "ann", "bob")
    for container in (first, ann):
        assert "last sign of life" in run("podman", "exec", container, "coterie", "health")
    assert "--key /keys/join.key" in logs(first)

    cluster.kill("bob")
    wait_for_work(folder, "agent killed", "ann")
    cluster.start("Deployment", "digits-agent", "bob")
    wait_for_work(folder, "agent restarted", "ann", "bob")

    address = cluster.address(first)
    cluster.kill("first")
    second = cluster.start("Job", "digits-coordinator", "second")
    assert cluster.address(second) != address
    wait_for_work(folder, "coordinator replaced", "ann", "bob")
    assert events(folder, "run")[-1]["resumed_round"] > 0

    run("podman", "kill", "--signal", "TERM", bob)
    wait_for_work(folder, "agent preempted", "ann")
    joined = [each["member"] for each in events(folder, "agent", state="joined")]
    name = [each for each in joined if pod_of(each) == "bob"][-1]
    assert "SIGTERM" in events(folder, "agent", member=name, state="lost")[-1]["reason"]
    assert exit_code(bob) == 143
    killed_s = time.time()
    cluster.kill("ann")
    cluster.start("Deployment", "digits-agent", "ann")
    # The killed agent's last round is logged just before the run restarts from its checkpoint.
    wait_for(lambda: events(folder, "run", killed_s))
    wait_for_work(folder, "only agent killed and restarted", "ann")

    run("podman", "kill", "--signal", "TERM", second)
    assert (exit_code(second), exit_code(ann)) == (130, 0)
    cluster.kill("second")
    num_epochs = max(30, events(folder, "epoch")[-1]["data_epoch"] + 3)
    cluster.apply(JOB, *settings, "--set", f"until.epochs={num_epochs}")
    last = cluster.start("Job", "digits-coordinator", "last")
    cluster.start("Deployment", "digits-agent", "cy")
    assert exit_code(last) == 0
    again = cluster.start("Job", "digits-coordinator", "again")
    assert exit_code(again) == 0
    assert "has already finished" in logs(again)
    print(coterie("audit", folder).splitlines()[-1])

    cluster.apply(JOB, "--serve", "--shared-volume")
    check_server(cluster, folder)


def check_server(cluster, folder):
    server = cluster.start("Deployment", "digits-serve", "server")
    token = cluster.secret("digits-serve-keys")["token"]
    accuracy = wait_for(lambda: served_accuracy(cluster.address(server), token))
    print(f"served accuracy {accuracy:.3f}")
    assert accuracy == pytest.approx(events(folder, "best")[-1]["value"], abs=1e-4)
    assert token.strip() not in logs(server)
    assert "last sign of life" in run("podman", "exec", server, "coterie", "health")
    run("podman", "kill", "--signal", "TERM", server)
    assert exit_code(server) == 0


def test_weights_are_served_from_an_image(cluster):
    for _ in range(2):
        coterie("train", JOB, "--set", "until.epochs=3", "--runs", cluster.folder, "--continue")
    folder, image = cluster.folder / "digits", f"localhost/{cluster.network}"
    assert len(events(folder, "run")) == 1
    out = cluster.apply(folder, image=image)
    _, build = re.findall(r"podman build .*", (out / "README.md").read_text())
    run(*shlex.split(build), "--pull-never", "--build-arg", f"BASE={IMAGE}", cwd=out)
    try:
        check_server(cluster, folder)
    finally:
        cluster.kill("server")
        run("podman", "rmi", image)


def test_an_edge_agent_learns_and_answers_while_it_is_cut_off(cluster):
    cluster.apply(JOB, "--using", "kubeedge", "--set", "federation.guests=[north, south]")
    cloud_folder = cluster.folder / "digits-runs" / "digits"
    folder = cluster.on_node("/var/lib/coterie/runs/digits/north/digits")
    cloud = cluster.start("Job", "digits-coordinator", "cloud")
    data = cluster.on_node("/var/lib/coterie/data/data.yaml")
    data.parent.mkdir(parents=True)
    for number, name in enumerate(["south", "north"]):  # here they share a node
        data.write_text(
            f"root: /app\ntrain: {{call: slow_digits:third, with: {{number: {number}}}}}"
        )
        edge = cluster.start("Deployment", f"digits-edge-{name}", name)
        wait_for(lambda edge=edge: "invites you" in logs(edge))
    server = cluster.address(edge), cluster.secret("digits-edge-north")["token"]
    wait_for(lambda: served_accuracy(*server))

    cluster.set_link(edge, cloud, is_cut=True)
    cut_s, accuracies, restart_s = time.time(), [], 0.0
    while time.time() < cut_s + CUT_S or not events(folder, "alone", restart_s):
        assert time.time() < cut_s + 3 * CUT_S
        accuracies.append(served_accuracy(*server))  # a single failure fails the test
        if not restart_s and len(events(folder, "alone")) >= 10:
            run("podman", "kill", edge)
            restart_s = time.time()
            run("podman", "start", edge)
        time.sleep(1)
    back_s = time.time()
    cluster.set_link(edge, cloud, is_cut=False)

    (reconciled,) = wait_for(lambda: events(folder, "reconciled"))
    rounds = wait_for(lambda: events(cloud_folder, "round", back_s, guests=["north", "south"]))
    alone = events(folder, "alone")
    print(f"cut for {back_s - cut_s:.0f} s; {len(accuracies)} requests, all answered")
    print(f"served accuracy {accuracies[0]:.3f} to {accuracies[-1]:.3f}")
    print(f"{len(alone)} better models, the first after {alone[0]['time_s'] - cut_s:.0f} s")
    print(f"counted again after {rounds[0]['time_s'] - back_s:.1f} s: {reconciled['text']}")
    assert "is unreachable" in logs(edge)
    assert alone[-1]["test_loss"] < alone[0]["test_loss"]
    assert accuracies[-1] > accuracies[0]
    assert events(cloud_folder, "round", cut_s, guests=["south"])

    cluster.kill("cloud")
    since_s = time.time()
    cluster.start("Job", "digits-coordinator", "new-cloud")
    later = wait_for(lambda: events(cloud_folder, "round", since_s, guests=["north", "south"]))
    assert later[0]["round"] > rounds[0]["round"]
    assert not events(cloud_folder, "quarantine")
