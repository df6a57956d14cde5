"""Runs generated Slurm scripts and the commands of Kubernetes manifests on this machine."""

import base64
import os
import re
import signal
import socket
import subprocess
from contextlib import contextmanager, suppress

from coterie.deploy.check.manifests import read_manifests
from coterie.deploy.check.report import check_folder
from coterie.deploy.needs import parse_quantity
from coterie.runs.log.event_log import read
from tests.support.deployments import program, run_deploy
from tests.support.private_network import private_network
from tests.support.split_runs import TIMEOUT_S

SRUN = """#!/bin/bash
while [[ $1 == --* ]]; do shift; done
set -m
for node in a b; do SLURMD_NODENAME=$node SLURM_LOCALID=0 "$@" & groups+=(-$!); done
trap 'kill -KILL -- "${groups[@]}"' TERM
wait
"""
SCONTROL = '#!/bin/bash\necho "$*" >> "$0.log"\necho "JobState=${JOB_STATE:-RUNNING}"\n'
# Stands in for `coterie up` and `coterie join`, which take a moment to save after SIGTERM.
PYTHON = """#!/bin/bash
shift  # -P
declare -A codes=([up]=130 [join]=143)
trap 'sleep 0.1; touch "$0.$3.saved"; exit "${codes[$3]}"' TERM
echo "$PPID" > "$0.$3.new" && mv "$0.$3.new" "$0.$3.parent"
while :; do sleep 0.05; done
"""


@contextmanager
def submitted(script, tools, srun=SRUN):
    for name, text in {"srun": srun, "scontrol": SCONTROL, "stand-in": PYTHON}.items():
        (tools / name).write_text(text)
        (tools / name).chmod(0o755)
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = {"COTERIE_HOST": "127.0.0.1", "COTERIE_PORT": str(free.getsockname()[1])}
    slurm = {
        "SLURM_JOB_ID": "7",
        "SLURMD_NODENAME": "a",
        "SLURM_CPUS_PER_TASK": "1",
        "PATH": f"{tools}:{os.environ['PATH']}",
    }
    with subprocess.Popen(
        ["bash", script], env=os.environ | slurm | address, process_group=0
    ) as job:
        try:
            yield job
        finally:
            with suppress(ProcessLookupError):
                os.killpg(job.pid, signal.SIGTERM)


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
    objects = manifests_of(job, folder / "out", "--code=volume:code", "--data=image")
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
