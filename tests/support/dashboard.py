"""Runs and a dashboard for tests."""

import gzip
import json
import socket
import urllib.error
import urllib.request
from contextlib import contextmanager
from pathlib import Path

from coterie.monitor.dashboard.app import Dashboard, running
from coterie.monitor.dashboard.digest import Digest
from coterie.pool.queue import Queue, Submission
from tests.support.virtual_pool import built_in_plan

TOKEN = "the-token"
SCRIPT_JOB = "script: {path: train.py}"
STORED = Path(__file__).parents[1] / "compat" / "version_1"


def event(kind, time_s=0.0, **fields):
    return {"seq": 0, "time_s": time_s, "kind": kind, **fields}


def work(member, time_s, compute_s):
    """A report of one second."""
    times_s = {"compute_s": compute_s, "exchange_s": 1 - compute_s}
    return event("work", time_s, member=member, num_samples=32, **times_s)


def unequal_run():
    """Ten seconds of two agents with equal shares, of which one takes three times as long."""
    chosen = {"strategy": "chain(Reduce())", "shares": {"fast": 32, "slow": 32}}
    yield event("run", name="unequal", until={"return": 9})
    yield event("decision", 5.0, number=1, cause="first plan", chosen=chosen, reasons=["Because."])
    for step in range(1, 11):
        yield from (work("fast", 5.0 + step, 0.3), work("slow", 5.0 + step, 0.9))
        yield event("progress", 5.0 + step, steps=step, round=step, loss=1 / step, per_s=64.0)


def digest_of(*events):
    digest = Digest()
    for each in events:
        digest.add(each)
    return digest


def append(folder, *events):
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "events.jsonl").open("a") as file:
        file.writelines(json.dumps(each) + "\n" for each in events)
    return folder


def job_run(folder, *events, job="batch: 8"):
    """A run with a job file, as `train` and `run` write it."""
    (append(folder, *events) / "job.yaml").write_text(job)
    return folder


def queue_of(project, **jobs):
    """A queue without a pool. Each job is given by its name and the fields of its submission."""
    queue = Queue(project / "pool")
    for name, values in jobs.items():
        paths = {"folder": str(project), "run_folder": f"runs/{name}"}
        plan = built_in_plan(queue.folder)
        queue.add([Submission(words=["train"], workspace=plan, **paths, **values)], 0)
    return queue


def stored_run(name, runs):
    """A copy of the log of a run of the first release."""
    (log,) = STORED.glob(f"{name}/runs/*/events.jsonl*")
    data = gzip.decompress(log.read_bytes()) if log.suffix == ".gz" else log.read_bytes()
    (append(runs / name) / "events.jsonl").write_bytes(data)
    return runs / name


@contextmanager
def dashboard_of(catalog):
    listener = socket.create_server(("127.0.0.1", 0))
    with running(Dashboard(catalog, TOKEN), listener):
        yield f"http://127.0.0.1:{listener.getsockname()[1]}/"


def fetch(url, method="GET", token=TOKEN):
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        return opener.open(urllib.request.Request(url, None, headers, method=method), timeout=120)
    except urllib.error.HTTPError as error:
        return error
