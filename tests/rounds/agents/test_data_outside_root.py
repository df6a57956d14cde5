"""An agent joins a run whose data is outside the agent's root, and never opens that path."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from coterie.cluster.transport.control.channel import Inbox
from coterie.cluster.transport.control.keys import CoordinatorKeys
from coterie.cluster.transport.control.messages import Welcome
from coterie.cluster.workers.open_workers import WorkerSettings
from coterie.config.job import parse_job
from coterie.errors import JobError
from coterie.launch.processes import agent_process as process
from coterie.tasks.building import table_task
from coterie.tasks.building.allowed_calls import check_calls
from coterie.tasks.building.kinds import load_task_data
from coterie.tasks.sharing.loading import loading_with
from coterie.tasks.sharing.receiver import is_remote
from coterie.tasks.sharing.source import SampleSource
from tests.support.fetch_channel import FetchChannel
from tests.support.shared_data import build

COMMON = {"name": "x", "optimizer": "torch.optim:SGD", "batch": 8, "until": {"epochs": 1}}


@pytest.fixture
def job(tmp_path):
    path = tmp_path / "rows.csv"
    path.write_text("x,y\n" + "".join(f"{n / 40},{'ab'[n % 2]}\n" for n in range(40)))
    task = {"kind": "table", "train": str(path), "label": "y", "classes": ["a", "b"]}
    task["columns"] = [{"name": "x", "bins": [0, 1]}]
    return {**COMMON, "task": task, "share_data": True}


@pytest.fixture
def join(job, tmp_path, monkeypatch):
    """Return a function that joins a run, and returns the task that the agent has built."""
    source, root = SampleSource(), tmp_path / "pi"
    root.mkdir()
    with loading_with(source.load):
        load_task_data(parse_job(job))
    client = SimpleNamespace(inbox=Inbox(), is_connected=True, computing_since_s=None)
    client.send = client.close = client.receive_lists = lambda *_: None
    client.endpoint, client.num_connections, client.intercept = "127.0.0.1:1", 1, None
    monkeypatch.setattr(process, "_connect", lambda *_: client)
    monkeypatch.setattr(process, "_run_job", lambda f, *_: (build(parse_job(f)).task, False))

    def join(offer, allowed=()):
        monkeypatch.setattr(process, "receive_welcome", lambda *_: Welcome(job=offer))
        key = CoordinatorKeys.make().join_key
        settings = process.JoinSettings("127.0.0.1:1", key, root, allowed_modules=allowed)
        return process.join_run("pi", settings, lambda seconds: 0.0)

    with FetchChannel() as channel:
        channel.broker.provide("samples", lambda name, body: source.respond(body))
        monkeypatch.setattr(process, "FetchClient", lambda *_: channel.client("pi"))
        yield join


def test_the_samples_are_received_and_the_local_file_is_not_read(job, join, monkeypatch):
    reads = []
    monkeypatch.setattr(table_task, "read_datasets", lambda *args: reads.append(args))
    assert is_remote(join(job))
    assert reads == []


def test_an_agent_that_trusts_the_run_reads_its_own_file(job, join):
    assert not is_remote(join(job, allowed=("*",)))


def test_the_path_is_refused_where_no_samples_are_sent(job, join):
    for offer in ({**job, "share_data": False}, {"kind": "serving", "run": job, "trains": True}):
        with pytest.raises(JobError, match="which is outside"):
            join(offer)


def test_a_split_model_offers_no_path_outside_the_root():
    task = {"kind": "language_model", "model": "a/b", "train": "/a.jsonl", "validation": "../b.txt"}
    offer = WorkerSettings((), job=parse_job({**COMMON, "task": task})).full_offer("")
    check_calls(parse_job(offer["run"]), (), ())
