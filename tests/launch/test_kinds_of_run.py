"""Every kind of run ends in the same way when it finishes, is stopped, is resumed or fails."""

import errno
import signal
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

import coterie
from coterie.config.cluster import load_cluster
from coterie.config.guest_data import GuestDataFile
from coterie.config.job import parse_job
from coterie.engines.simulation.plan_and_simulate import simulate
from coterie.errors import JoinError
from coterie.federation.guest_run import GuestRun
from coterie.federation.messages import FinalModel, Train
from coterie.federation.own_data import OwnData
from coterie.federation.shared_values import to_bytes
from coterie.launch.federate import launch_federation
from coterie.launch.start.choose_trainer import launch
from coterie.runs import recorder
from coterie.runs.checkpoints import checkpoint
from coterie.runs.folder.overview import overview_of
from coterie.runs.folder.requests import send_request
from coterie.runs.log.event_log import read
from coterie.scripts.user_loop.tracked_script import open_run
from tests.split.threads import use_threads
from tests.support.federations import LR, SmallFederation, net, samples

ROOT = Path(__file__).resolve().parents[2]
PARTS = SmallFederation.__module__
CLUSTER = """
machines: [{name: pi, count: 2, per_sample_ms: 1}]
links: {default: {mbit_per_s: 100, latency_ms: 1}}
"""
ENDS = {  # the exit code and the listed state
    "finish": (0, "done"),
    "interrupt": (130, "interrupted"),
    "request": (130, "interrupted"),
    "fail": (1, "failed"),
}


def failing_metric(predictions, targets):
    raise ZeroDivisionError("a faulty metric")


def layers():
    return torch.nn.Sequential(net(), torch.nn.Identity())


def make_job(end, budget="epochs", separate=False, split=False, **changes):
    task = {
        "model": f"{PARTS}:net",
        "train": {"call": f"{PARTS}:samples", "with": {"num": 64}},
        "test": f"{PARTS}:samples",
        "metrics": {"m": f"{__name__}:failing_metric" if end == "fail" else f"{PARTS}:accuracy"},
    }
    if split:
        task |= {"model": f"{__name__}:layers", "blocks": ".", "stages": changes["agents"]}
    job = {
        "name": "run",
        "task": {"kind": "separate", "tasks": {"a": task, "b": task}} if separate else task,
        "optimizer": {"call": "torch.optim:SGD", "with": {"lr": LR}},
        "batch": 16,
        "until": {budget: 2 if end in ("finish", "fail") else 10**6},
        "root": str(ROOT),
    }
    return parse_job({**job, **changes})


def stop(end, folder):
    if end == "interrupt":
        signal.raise_signal(signal.SIGINT)
    elif end == "request":
        send_request(folder, "stop")


def stopping(end, folder):
    """Return a `show` that stops the run once it has trained."""
    pending = [end]

    def show(event):
        has_trained = event["kind"] == "progress" and event["loss"] is not None
        if pending and (has_trained or event["kind"] in ("epoch", "round")):
            stop(pending.pop(), folder)

    return show


def resume_from(folder):
    return folder if folder.exists() else None


def single_device(end, folder, **changes):
    job = make_job(end, **{"agents": 1, **changes})
    return launch(job, folder.parent, resume_from(folder), stopping(end, folder)).exit_code


def separate_tasks(end, folder):
    return single_device(end, folder, separate=True)


def agent_processes(end, folder):
    return single_device(end, folder, agents=2, strategy="all-reduce")


def split_processes(end, folder):
    return single_device(end, folder, split=True)


def split_threads(end, folder):
    with pytest.MonkeyPatch.context() as patch:
        use_threads(patch)
        return single_device(end, folder, split=True, agents=2)


def federation(end, folder):
    job, show = make_job(end, "rounds", federation={"guests": 2}), stopping(end, folder)
    return launch_federation(job, True, folder.parent, resume_from(folder), show).exit_code


def simulation(end, folder):
    if folder.exists():  # a simulated run resumes as a real one
        return single_device(end, folder)
    path = folder.with_name("cluster.yaml")
    path.write_text(CLUSTER)
    job = make_job(end, strategy="all-reduce")
    return simulate(job, load_cluster(path), folder.parent, stopping(end, folder)).exit_code


def guest(end, folder):
    owner = SmallFederation().owner
    terms, payload = owner.terms(), to_bytes(owner.first_values_N)
    requests = [Train(ticket=number, round=number, payload=payload) for number in (1, 2)]
    requests.append(FinalModel(ticket=3, payload=payload))

    def receive():
        if len(requests) == 2:
            stop(end, folder)
            if end == "fail":
                raise JoinError("The federation is gone.")
        return requests.pop(0)

    data = OwnData(GuestDataFile(train=f"{PARTS}:samples"), terms, terms.job_at("."))
    connection = SimpleNamespace(join=id, receive=receive, send=id)
    try:
        GuestRun("ann", data, [PARTS], folder, len).take_part(connection)
    except (KeyboardInterrupt, JoinError) as error:
        return 1 if isinstance(error, JoinError) else 130
    return 0


def check_end(folder, end):
    last = read(folder / "events.jsonl")[-1]
    assert (last["kind"], last["ok"]) == ("stopped", end == "finish")
    assert (last["reason"] == "interrupted") == (end in ("interrupt", "request"))
    assert last["resumable"] == (checkpoint.newest_checkpoint(folder) is not None)
    assert overview_of(folder).state == ENDS[end][1]


@pytest.fixture(autouse=True)
def prompt_requests(monkeypatch):
    monkeypatch.setattr(recorder, "REQUEST_INTERVAL_S", 0.0)


IN_PROCESS = [single_device, separate_tasks, federation, simulation]
SEQUENCES = [("interrupt", "request", "finish"), ("fail",)]  # each run resumes the one before


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "ends"),
    [
        *((kind, ends) for kind in (*IN_PROCESS, guest) for ends in SEQUENCES),
        (simulation, ("request",)),
        (split_threads, ("request", "finish")),
        *(
            pytest.param(kind, ends, marks=pytest.mark.processes)
            for kind in (agent_processes, split_processes)
            for ends in SEQUENCES
        ),
    ],
)
def test_a_run_stops_resumes_and_fails(kind, ends, tmp_path):
    folder, last_step = tmp_path / "run", 0
    for end in ends:
        assert kind(end, folder) == ENDS[end][0]
        check_end(folder, end)
        if end in ("interrupt", "request"):
            assert checkpoint.load(folder).step > last_step
            last_step = checkpoint.load(folder).step
    events = read(folder / "events.jsonl")
    starts = [event for event in events if event["kind"] == "run"]
    assert len(starts) == len(ends)
    assert kind is guest or all("resumed_round" in start for start in starts[1:])
    if kind is not guest and ends != ("fail",):
        assert LR in {event.get("learning_rate") for event in events}
    assert any(event["kind"] == "error" for event in events) == (ends == ("fail",))


@pytest.mark.slow
@pytest.mark.parametrize("kind", [*IN_PROCESS, split_threads])
def test_a_run_fails_if_its_last_checkpoint_cannot_be_written(kind, tmp_path, monkeypatch):
    def full_disk(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(checkpoint, "_write", full_disk)
    monkeypatch.setattr("coterie.runs.recorder.SPACE_TIMEOUT_S", 0.0)
    assert kind("finish", tmp_path / "run") == 1
    check_end(tmp_path / "run", "fail")


@pytest.mark.parametrize(
    ("end", "error"), [("finish", None), ("interrupt", KeyboardInterrupt()), ("fail", KeyError())]
)
def test_a_script_that_runs_alone_records_its_end(end, error, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "last_value", None, raising=False)
    me, model = coterie.join(), net()
    with open_run:
        me.prepare(
            model, torch.optim.SGD(model.parameters()), torch.utils.data.DataLoader(samples())
        )
        me.score(accuracy=0.5)
        (folder,) = Path("runs").iterdir()
        assert overview_of(folder).state == "running"
        sys.last_value = error  # as Python sets it for an exception that ends a script
    check_end(folder, end)


@pytest.mark.parametrize("kind", IN_PROCESS)
def test_a_second_interrupt_stops_a_run_at_once(kind, tmp_path, monkeypatch):
    def interrupt_twice(end, folder):
        signal.raise_signal(signal.SIGINT)
        signal.raise_signal(signal.SIGINT)

    monkeypatch.setitem(globals(), "stop", interrupt_twice)
    with pytest.raises(KeyboardInterrupt):
        kind("interrupt", tmp_path / "run")
    assert overview_of(tmp_path / "run").state == "cut short"
