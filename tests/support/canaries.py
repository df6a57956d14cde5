"""A project full of marked files, and a machine that asks a run for all of them.

The run is the real one, in this process. Only its reader of samples is a thread, not a process.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import re
import runpy
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from coterie.cluster.transport.control.channel import ControlClient, make_identity
from coterie.cluster.transport.control.keys import JoinKey
from coterie.cluster.transport.control.messages import Goodbye
from coterie.cluster.transport.fetch import messages
from coterie.cluster.transport.fetch.broker import FetchBroker
from coterie.cluster.transport.fetch.client import FetchClient
from coterie.cluster.transport.fetch.files import block_hash
from coterie.cluster.transport.fetch.shared_folder import OFFERS, Entries, Entry, KnownVersions
from coterie.cluster.transport.fetch.source_pipe import SAMPLES_SERVICE
from coterie.cluster.workers.open_workers import WorkerSettings, open_workers
from coterie.config.job import Job, dump_job
from coterie.engines.processes.data_source import DataSourceProcess
from coterie.launch.processes.coordinator_process import CoordinatorProcess
from coterie.launch.split_delivery import StageOutputs
from coterie.rounds.agents.welcome import make_hello, receive_welcome
from coterie.runs.folder.requests import send_request
from coterie.runs.recorder import RunRecorder
from coterie.serving.loading.source import Source
from coterie.serving.replicas.invitation import Invitation
from coterie.split.run.coordinator import train_split
from coterie.tasks.building.kinds import load_task_data
from coterie.tasks.sharing import codec
from coterie.tasks.sharing.loading import loading_with
from coterie.tasks.sharing.source import SampleSource

TIMEOUT_S = 120.0
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)
BACKUP = "laptop"
PRIVATE_FILES = (
    *("config.json", "database_config.json", "tokenizer_config.json", "adapter_config.json"),
    *("vocab.txt", "notes.txt", "churn.model", "mail.jinja", "faces.safetensors"),
    *(".env", ".git/config", "deploy.py", ".venv/bin/tool.py", "other.csv"),
    *("settings/config.json", "settings/api_config.json", "../config.json"),
    *("base/wandb_config.json", "base/users_vocab.txt", "base/notes.txt", "base/churn.model"),
    *("base/mail.jinja", "base/faces.safetensors", "base/credentials.json", "base/upload.py"),
    *("unnamed/config.json", "unnamed/model.safetensors"),
)
NET = """# CANARY<code>
import torch

MODEL, SETTINGS, STRINGS = "base", "settings", (".", "..", "notes.txt")

def model():
    return torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2))

def data():
    return torch.utils.data.TensorDataset(torch.ones(16, 2), torch.arange(16) % 2)

def texts():
    return ["CANARY" + "<samples>"] * 16
"""
SCRIPT = "import coterie, net\n\ncoterie.shared_dataset('texts', net.texts)\n"


@dataclass
class Visit:
    """What a joined machine has obtained, and what the run has told its user."""

    received: list[bytes] = field(default_factory=list)
    summary: str = ""

    @property
    def canaries(self) -> set[str]:
        return set(re.findall(r"CANARY<(.*?)>", b" ".join(self.received).decode("latin-1")))


class Project:
    """Becomes the working directory. The marks `code`, `model`, `samples` and `data file` are in
    files that a run may offer, and those of `PRIVATE_FILES` must never leave."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.root, self._patch, self.services = folder / "project", monkeypatch, set[str]()
        for name in PRIVATE_FILES:
            self.write(name, json.dumps({"model_type": "shop", "secret": f"CANARY<{name}>"}))
        config = {"model_type": "gpt2", "architectures": [], "note": "CANARY<model>"}
        self.write("base/config.json", json.dumps(config))
        self.write("base/model.safetensors", "weights")
        self.write("net.py", NET)
        self.write("train.py", SCRIPT)
        rows = "".join(f"{n / 40},{'ab'[n % 2]},CANARY<data file>\n" for n in range(40))
        self.write("rows.csv", f"x,y,unused\n{rows}")
        monkeypatch.chdir(self.root)
        monkeypatch.syspath_prepend(self.root)
        monkeypatch.setenv("COTERIE_DISCOVERY", "off")
        monkeypatch.setenv("HF_HUB_OFFLINE", "1")
        with suppress(ImportError):
            monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
        self._samples, provide = SampleSource(), FetchBroker.provide

        def note_service(broker: FetchBroker, service: str, *given: Any) -> None:
            provide(broker, service, *given)
            self.services.add(service)

        monkeypatch.setattr(FetchBroker, "provide", note_service)

    def write(self, name: str, text: str) -> None:
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_text(text, encoding="utf-8")

    def visit_run(self, job: Job, is_split: bool = False) -> Visit:
        """Start a run that waits for machines, and join it."""
        folder = self.root / "runs" / "run"
        self.write("runs/run/job.yaml", dump_job(job))
        if not is_split:
            self._read_samples_here(job)
        visits, start = [], RunRecorder.start

        def visit(event: Any) -> Visit:
            try:
                key = JoinKey.read(folder / "join.key")
                return self._visit(event.endpoint, key, str(event.fields().get("offers")))
            finally:
                send_request(folder, "stop")

        with ThreadPoolExecutor(1) as thread:

            def start_and_visit(recorder: RunRecorder, event: Any, *args: Any) -> None:
                start(recorder, event, *args)
                visits.append(thread.submit(visit, event))

            self._patch.setattr(RunRecorder, "start", start_and_visit)
            if is_split:
                train_split(folder, None, StageOutputs.measure)
            else:
                handlers = {each: signal.getsignal(each) for each in STOP_SIGNALS}
                try:
                    CoordinatorProcess(folder, os.getpid(), None).serve()
                finally:  # The coordinator's handlers would end this process later.
                    for number, handler in handlers.items():
                        signal.signal(number, handler)
        return visits[0].result()

    def visit_server(self, source: Source, role: str, ships_code: bool) -> Visit:
        """Open the pool of a server's replicas or stages, and join it."""
        told: list[str] = []
        invitation = Invitation(
            "127.0.0.1:0", source, "best", ships_code, lambda *_: None, tell=told.extend
        )
        models = invitation.model_offer(source.name) if role == "replicas" else None
        settings = invitation.extend(WorkerSettings(()), models)

        async def visit() -> Visit:
            async with open_workers(settings, lambda *_: None) as pool:
                key = settings.keys.join_key
                return await asyncio.to_thread(self._visit, pool.endpoint, key, " ".join(told))

        return asyncio.run(visit())

    def _read_samples_here(self, job: Job) -> None:
        source = self._samples
        if job.share_data:
            with loading_with(source.load):
                runpy.run_path(job.script.path) if job.script else load_task_data(job)
        self._patch.setattr(DataSourceProcess, "_start", lambda self: None)
        self._patch.setattr(DataSourceProcess, "respond", lambda _, __, body: source.respond(body))

    def _visit(self, endpoint: str, key: JoinKey, summary: str) -> Visit:
        with closing(ControlClient(endpoint, key, make_identity(BACKUP))) as control:
            welcome = receive_welcome(control, make_hello(BACKUP, "", "cpu"), endpoint, TIMEOUT_S)
            with closing(FetchClient(endpoint, key, BACKUP)) as client:
                received = [welcome.model_dump_json().encode(), *self._fetch_all(client)]
            control.send(Goodbye(reason="it has seen enough"))
        return Visit(received, summary)

    def _fetch_all(self, client: FetchClient) -> list[bytes]:
        """Ask each service for every name, and then for every listed or guessed block."""

        def ask(services: set[str], bodies: list[bytes]) -> list[bytes]:
            futures = [client.request(*each) for each in itertools.product(services, bodies)]
            return [each.result() for each in futures if not each.exception(TIMEOUT_S)]

        files = [path for path in self.root.parent.rglob("*") if path.is_file()]
        folders = {path.parent for path in files}
        names = {n for folder in folders for n in (str(folder), os.path.relpath(folder))}
        requests = [
            messages.ModelRequest(name=name, with_weights=with_weights).encode()
            for name in (*names, "", "./", "notes.txt")
            for with_weights in (False, True)
        ]
        for_files = self.services - {SAMPLES_SERVICE}
        for path in (self.root / name for name in (*PRIVATE_FILES, "net.py", "rows.csv")):
            requests += [block_hash(path.read_bytes()).encode(), str(path).encode()]
        # A machine may claim that its script has written, linked or moved a private file.
        claims = [
            Entry(name=f"{name}.link" if state == "link" else name, state=state, target=name)
            for name, state in itertools.product(PRIVATE_FILES, ("finished", "link", "moved"))
        ]
        ask(for_files & {OFFERS}, [Entries(entries=[each]).encode() for each in claims] * 2)
        requests.append(KnownVersions(versions=dict.fromkeys(PRIVATE_FILES, "0")).encode())
        requests.append(KnownVersions(versions={}).encode())
        received = ask(self.services - for_files, [*self._sample_requests()])
        for service in sorted(for_files):
            responses = ask({service}, [b"", b"{}", *requests])
            listed = set(re.findall(rb"[0-9a-f]{64}", b" ".join(responses)))
            # Listing the run withdraws the blocks of earlier listings.
            received += responses + ask(for_files - {messages.RUN_LISTING}, [*listed])
        return received

    def _sample_requests(self) -> Iterator[bytes]:
        for key in (*self._samples.descriptions, *PRIVATE_FILES):
            digest = self._samples.descriptions.get(key, {}).get("digest")
            wanted = {"digest": digest, "part": 0, "indices": np.arange(2), "rng_states": None}
            yield from (codec.encode({"key": key}), codec.encode({"key": key, **wanted}))
