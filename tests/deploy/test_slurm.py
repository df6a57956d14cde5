import json
import os
import re
import shutil
import signal
import subprocess
import time
from types import SimpleNamespace

import psutil
import pytest

from coterie.runs.log.event_log import read
from tests.support.deployments import FEDERATION, JOB, ROOT, run_deploy
from tests.support.schedulers import submitted

ONE_TASK_SRUN = """#!/bin/bash
echo "$*" > "$0.log"
while [[ $1 == --* ]]; do shift; done
export SLURMD_NODENAME=a SLURM_LOCALID=0
exec "$@"
"""
# The coordinator ends once the agent has recorded its variables.
RECORDING_PYTHON = """#!/bin/bash
if [[ $4 == join ]]; then env > "$0.new" && mv "$0.new" "$0.env"; fi
until [[ -e $0.env ]]; do sleep 0.02; done
"""


def write(folder, *options, job=JOB):
    return run_deploy("slurm", job, "--out", folder, "--memory=1Gi", *options)


def test_a_task_for_each_gpu(tmp_path):
    write(tmp_path, "--gpus=4", "--set=agents=6", "--sbatch=comment=a b", "--sbatch=--exclusive")
    lines = (tmp_path / "train.sbatch").read_text().splitlines()
    wanted = ["nodes=2", "ntasks-per-node=4", "gpus-per-node=4", 'comment="a b"', "exclusive"]
    assert {f"#SBATCH --{each}" for each in wanted} <= set(lines[: lines.index("")])


def test_what_is_no_option_or_has_no_agents_is_refused(tmp_path):
    assert "--sbatch" in write(tmp_path, "--sbatch=comment=a\necho b").output
    assert "coterie federate" in write(tmp_path, job=FEDERATION).output


def test_it_does_not_start_outside_slurm(tmp_path):
    write(tmp_path)
    done = subprocess.run(["bash", tmp_path / "train.sbatch"], env={}, capture_output=True)
    assert b"Submit it with sbatch" in done.stderr


def run_preamble(script, command, **variables):
    """Run a batch script up to its first function, and then a command."""
    preamble = script.partition("\nrequeue_after_loss_of()")[0]
    variables |= {"SLURM_JOB_ID": "7", "COTERIE_HOST": "a"}
    words = ["bash", "-c", f"{preamble}\n{command}"]
    return subprocess.run(words, env=variables, capture_output=True, text=True)


@pytest.mark.parametrize(("option", "exit_code"), [("--set=seed=5", 2), ("--minutes=9", 0)])
def test_a_queued_job_does_not_train_a_later_deployment(tmp_path, option, exit_code):
    write(tmp_path)
    queued = (tmp_path / "train.sbatch").read_text()
    write(tmp_path, option)
    assert run_preamble(queued, "true").returncode == exit_code


def test_each_task_of_an_array_has_its_own_run(tmp_path):
    write(tmp_path, "--runs", tmp_path)
    script = (tmp_path / "train.sbatch").read_text()
    done = run_preamble(script, 'echo "$runs"', SLURM_ARRAY_TASK_ID="0")
    assert done.stdout.strip() == str(tmp_path / "task-0")


def test_srun_is_found_without_the_exported_path(tmp_path, monkeypatch):
    (tmp_path / "srun").touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    write(tmp_path / "out")
    done = run_preamble((tmp_path / "out/train.sbatch").read_text(), "type -ap srun")
    assert str(tmp_path / "srun") in done.stdout


@pytest.mark.parametrize("option", ["mem-per-cpu=2G", "--mem-per-gpu=2G", "mem=2G"])
def test_memory_is_requested_in_only_one_way(tmp_path, option):
    write(tmp_path, f"--sbatch={option}")
    assert (tmp_path / "train.sbatch").read_text().count("#SBATCH --mem") == 1


@pytest.mark.parametrize("option", ["--sbatch=gres=gpu:2", "--sbatch=nodes=3", "--set=ranks=1"])
def test_an_option_that_leaves_devices_unused_is_announced_once(tmp_path, option):
    done = write(tmp_path, option, job=ROOT / "examples/04_own_loop.py")
    assert done.output.count(" unused.") == 1


@pytest.mark.parametrize(("version", "is_warned"), [("2.13.0+cpu", True), ("2.13.0", False)])
def test_gpus_need_a_pytorch_that_can_use_them(tmp_path, monkeypatch, version, is_warned):
    monkeypatch.setattr("coterie.deploy.slurm.metadata", SimpleNamespace(version=lambda _: version))
    assert ("PyTorch for CPUs" in write(tmp_path, "--gpus=1").output) == is_warned


@pytest.mark.parametrize(
    ("is_finished", "said"), [(True, "will train nothing"), (False, "will be resumed")]
)
def test_an_earlier_run_of_the_job_is_announced(tmp_path, is_finished, said):
    assert "is new" in write(tmp_path, "--runs", tmp_path).output
    (run := tmp_path / "digits").mkdir()
    shutil.copy(tmp_path / "job.yaml", run)
    end = {"kind": "stopped", "seq": 1, "time_s": 0.0, "ok": is_finished}
    (run / "events.jsonl").write_text(json.dumps(end) + "\n")
    assert said in write(tmp_path, "--runs", tmp_path).output


def agent_variables(tmp_path, *options):
    """Run a batch script with a stand-in for Python, and return the variables of its agent."""
    write(tmp_path / "out", *options)
    (python := tmp_path / "python").write_text(RECORDING_PYTHON)
    python.chmod(0o755)
    script = tmp_path / "out/train.sbatch"
    script.write_text(re.sub("(?m)^python=.*", f"python={python}", script.read_text()))
    with submitted(script, tmp_path, ONE_TASK_SRUN) as job:
        assert job.wait() == 0
    return (tmp_path / "python.env").read_text().splitlines()


@pytest.mark.parametrize("gpus", [1, 0])
def test_an_agent_with_a_gpu_must_use_it(tmp_path, monkeypatch, gpus):
    monkeypatch.delenv("COTERIE_DEVICE", raising=False)
    assert ("COTERIE_DEVICE=cuda" in agent_variables(tmp_path, f"--gpus={gpus}")) == bool(gpus)


def test_srun_does_not_get_the_memory_and_cores_of_the_submitting_job(tmp_path, monkeypatch):
    inherited = {"SLURM_MEM_PER_CPU": "100", "SLURM_CPU_BIND": "quiet,mask_cpu:0x1"}
    for name, value in inherited.items():
        monkeypatch.setenv(name, value)
    assert not [line for line in agent_variables(tmp_path) if line.startswith(tuple(inherited))]


@pytest.mark.skipif(not shutil.which("shellcheck"), reason="needs shellcheck")
def test_shellcheck_finds_nothing(tmp_path):
    write(tmp_path)
    subprocess.run(["shellcheck", tmp_path / "train.sbatch"], check=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("receivers", "state", "is_requeued"),
    [
        (["task"], "RUNNING", True),  # the grace time of a preemption begins
        (["task", "script"], "COMPLETING", False),  # scancel
        (["task"], "COMPLETING", False),  # scancel, whose signal reaches the script late
    ],
)
def test_only_a_preempted_job_is_requeued(tmp_path, monkeypatch, receivers, state, is_requeued):
    write(tmp_path / "out", "--sbatch=export=NONE")
    script = tmp_path / "out/train.sbatch"
    script.write_text(re.sub("(?m)^python=.*", "python=stand-in", script.read_text()))
    monkeypatch.setenv("JOB_STATE", state)
    with submitted(script, tmp_path, ONE_TASK_SRUN) as job:
        while len(list(tmp_path.glob("*.parent"))) < 2:
            assert job.poll() is None
            time.sleep(0.02)
        pids = {"script": job.pid, "task": int((tmp_path / "stand-in.join.parent").read_text())}
        for receiver in receivers:
            os.kill(pids[receiver], signal.SIGTERM)
        assert job.wait() == (0 if is_requeued else 130)
        assert len(list(tmp_path.glob("*.saved"))) == 2
    log = tmp_path / "scontrol.log"
    assert (log.exists() and "requeue 7" in log.read_text()) == is_requeued
    assert "--export=ALL" in (tmp_path / "srun.log").read_text()


@pytest.mark.processes
@pytest.mark.slow
def test_a_run_outlives_an_agent_and_its_time_limit(tmp_path):
    out = tmp_path / "it's $HOME `a`"
    log, options = out / "digits/events.jsonl", ("--runs", out, "--set=agents.use_all=true")

    def wait_for(num, **fields):
        while job.poll() is None:
            found = [e for e in (read(log) if log.exists() else ()) if fields.items() <= e.items()]
            if len(found) >= num:
                return found[-1]
            time.sleep(0.5)
        pytest.fail(f"the script ended with {job.returncode}")

    write(out, *options, "--set=until={minutes: 4}")
    with submitted(out / "train.sbatch", tmp_path) as job:
        wait_for(1, kind="work", member="a-0")
        wait_for(1, kind="work", member="b-0")
        children = psutil.Process(job.pid).children(recursive=True)
        next(child for child in children if "b-0" in child.cmdline()).kill()
        wait_for(2, kind="agent", member="b-0", state="ready")
        job.send_signal(signal.SIGUSR1)
        assert job.wait() == 0
    saved = [event["step"] for event in read(log) if event["kind"] == "checkpoint"][-1]

    write(out, *options, f"--set=until={{steps: {saved + 50}}}")
    with submitted(out / "train.sbatch", tmp_path) as job:
        assert job.wait() == 0
    last = {event["kind"]: event for event in read(log)}
    assert last["run"]["resumed_from"] == f"step {saved}"
    assert last["summary"]["accuracy"] > 0.9
    assert (tmp_path / "scontrol.log").read_text().count("requeue 7\n") == 1
