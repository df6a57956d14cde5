"""A queued job whose workspaces a test writes to, in place of the job's processes."""

import os
from concurrent.futures import Future
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from coterie.cluster.workspaces import messages, remote
from coterie.cluster.workspaces.consent import Consent
from coterie.cluster.workspaces.delivery import deliver, set_aside
from coterie.cluster.workspaces.home import HomeWorkspace
from coterie.cluster.workspaces.host import WorkspaceHost
from coterie.cluster.workspaces.offer import WorkspaceOffer
from coterie.cluster.workspaces.packages import Packages
from coterie.cluster.workspaces.plan import Plan
from coterie.cluster.workspaces.verdict import Circumstances
from coterie.pool import freezing
from coterie.pool.submission import command_job
from coterie.runs.folder.written_files import key_of


@pytest.fixture
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setattr(freezing, "find_packages", lambda *_: Packages())
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)
    write(Path(), {"train.py": "pass"})


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def read(folder):
    files = (p for p in folder.rglob("*") if p.is_file() and p.name != ".coterie-job")
    found = {p.relative_to(folder).as_posix(): p.read_text() for p in files}
    return {n: text for n, text in found.items() if not n.startswith(("runs/", "train.py"))}


def submit(*words, program="python", **consent):
    job = command_job([program, "train.py", *words], [])
    return freezing.freeze([job], Path("runs/train.code"), Consent(**consent), True)


class Started:
    """A job whose machines are called directly, in place of the fetch channel."""

    def __init__(self, frozen, can_continue=True, may_go_home=True):
        self.plan = Plan.model_validate_json(frozen.plan_for_job())
        run = Path("runs", self.plan.id).absolute()
        self.home = HomeWorkspace(self.plan, run, run.with_suffix(".files"))
        self.home.create()
        self.folder = self.home.path / self.plan.folder
        self.services = {}
        self.traffic = []
        offer = WorkspaceOffer(self.home, self.plan.variables(), [])
        self.job = Circumstances(
            has_declared_inputs=bool(self.plan.inputs), may_go_home=may_go_home
        )
        self.host = WorkspaceHost(self.home, offer, "token", lambda: can_continue, print, self.job)
        self.host.serve(SimpleNamespace(provide=self.services.__setitem__))

    def request(self, service, body=b""):
        (response := Future()).set_result(self.services[service]("laptop", body))
        self.traffic.append((service, response.result()))
        return response

    def enter(self, variables=os.environ):
        """Return the working folder on the laptop, or the reason why it is refused."""
        terms = messages.Terms.decode(self.request(messages.TERMS).result())
        own = dict(remote.own_copies(Path("../laptop"), terms.folder, terms, terms.withheld))
        path = Path("../store", f"job-{self.plan.id}").resolve()
        application = messages.Application(
            visit="v",
            accepts_code=True,
            place=str(path),
            files={key_of(name): messages.content_digest(path) for name, path in own.items()},
            variables={name: key_of(value) for name, value in variables.items()},
        )
        response = self.request(messages.ENTER, application.encode()).result()
        if (admission := messages.Admission.decode(response)).refusal:
            return admission.refusal
        self.remote = remote.RemoteWorkspace(path, terms.folder, self.request)
        self.remote.fill(admission, own, True)
        return path / terms.folder

    def name(self, path):
        return self.plan.name_at(path)

    def report(self, **findings):
        """Tell the job what the laptop has observed."""
        number = self.host.visitors["v"].status.number + 1
        status = messages.Status(visit="v", number=number, findings=messages.Findings(**findings))
        self.request(messages.STATUS, status.encode())

    def end(self, is_trial=False, is_best=False, is_done=True):
        """Return what the queue says. `outcome` then tells whether the job is done."""
        if hasattr(self, "remote"):
            self.remote.send("v", is_last=True)
            self.report(**self.remote.last_findings())
        if not is_done:
            return set_aside(self.home)
        verdict = deliver(self.home, replace(self.job, is_trial=is_trial), is_best)
        self.outcome = verdict.outcome
        if verdict.outcome == "done":
            self.home.remove()
        return verdict.text

    def accept(self):
        return deliver(self.home, self.job, is_accepted=True).text
