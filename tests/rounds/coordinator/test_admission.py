"""All three coordinators admit agents, and report to their process, in the same way."""

import pytest

from coterie.cluster.transport.control.messages import Hello, Welcome
from coterie.config.task_specs import SeparateSpec, SeparateTask
from coterie.launch.processes.coordinator_process import create_coordinator
from tests.support.coordinator_harness import SCRIPT_JOB, make_job

GREEK = SeparateTask(model="m:net", train="m:train", test="m:test")
JOBS = {
    "one model": make_job(),
    "separate tasks": make_job(task=SeparateSpec(tasks={"greek": GREEK}), strategy="auto"),
    "real ranks": make_job(**SCRIPT_JOB, strategy="auto", ranks=3).with_launcher("torchrun"),
}


@pytest.fixture(params=JOBS)
def coordinator(request, tmp_path):
    coordinator = create_coordinator(JOBS[request.param], tmp_path, None, ())
    coordinator.start(0.0)
    return coordinator


def join(coordinator, name, torch_version="2.13.0+cpu"):
    machine = {"cores": 2, "memory_bytes": 10**9, "device": "cpu", "endpoint": f"{name}:0"}
    hello = Hello(name=name, pid=7, torch_version=torch_version, **machine)
    coordinator.receive(name, hello, 1.0)
    return hello


def logged(coordinator, kind):
    return [fields for each, fields in coordinator.run.outbox.events if each == kind]


def test_a_new_agent_is_registered_logged_and_sent_the_job(coordinator):
    hello = join(coordinator, "a")
    run = coordinator.run
    assert run.membership.members["a"].hello == hello
    assert run.membership.last_sign_s("a") == 1.0
    [event] = logged(coordinator, "agent")
    assert (event["member"], event["cores"], event["pid"]) == ("a", 2, 7)
    [(name, welcome)] = run.outbox.messages
    assert (name, type(welcome), welcome.job["name"]) == ("a", Welcome, run.job.name)


@pytest.mark.parametrize(("release", "num_warnings"), [("2.12.1", 1), ("2.13.1+cu130", 0), ("", 0)])
def test_another_torch_series_gives_one_warning(coordinator, release, num_warnings):
    join(coordinator, "a")
    join(coordinator, "b", release)
    coordinator.handle_loss("b", "it was killed", 1.0)
    join(coordinator, "b", release)
    assert coordinator.run.membership.members.keys() == {"a", "b"}
    texts = [event["text"] for event in logged(coordinator, "warning")]
    assert len(texts) == num_warnings
    assert all(text.startswith(f"b has torch {release}, but a has 2.13.0+cpu.") for text in texts)


def test_a_run_that_has_not_begun_reports_no_progress(coordinator):
    join(coordinator, "a")
    run = coordinator.run
    assert (run.num_committed_samples, run.main_agent, run.script_end_reason) == (0, "", "")
    assert run.done()["steps"] == coordinator.summary().steps == 0
    assert run.can_relaunch == (run.job.script is not None)
    assert run.is_folder_idle
    assert not run.has_final_weights("a")
