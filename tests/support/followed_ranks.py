"""Runs a script on two Gloo ranks within `following_training`, without agents or a coordinator."""

import contextlib
import json
import multiprocessing
import os
import runpy
import shutil
import signal
import sys
import tempfile
from dataclasses import asdict, dataclass
from pathlib import Path

import torch

from coterie.errors import CoterieError
from coterie.rounds.agents.runtime.script_sigterm import script_sigterm
from coterie.runs.folder.written_files import WrittenFiles
from coterie.scripts.files.write_watcher import WriteWatcher
from coterie.scripts.ranks.contract import SnapshotSettings
from coterie.scripts.ranks.restore import catch_up, follow, saving
from coterie.scripts.ranks.restore.follow import following_training
from coterie.scripts.ranks.restore.peers import Peers
from coterie.scripts.ranks.restore.quiet import QuietScript
from tests.support.forks import PATIENCE_S, await_exit, fork
from tests.support.unchanged_runs import SCRIPTS

START = """
import itertools, os, torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
dist.init_process_group("gloo", os.environ["TEST_STORE"])
rank = dist.get_rank()
torch.manual_seed(0)
data, net = torch.randn(48, 3), torch.nn.Linear(3, 1)
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
loader = DataLoader(data, 4, sampler=DistributedSampler(data))
def train(batch, weight=1):
    optimizer.zero_grad()
    (model(batch).square().mean() * (1 + weight / 20)).backward()
    optimizer.step()
"""
END = """
torch.save(net.state_dict(), f"result-{rank}.pt")
dist.barrier()
"""


class RecordingLink:
    def __init__(self, folder, stops):
        self.folder, self.is_stop_requested = folder, stops
        self.is_termination_requested = False
        self._reports = os.open(folder / "reports", os.O_WRONLY | os.O_APPEND)

    def record(self, kind, value):
        os.write(self._reports, f"{json.dumps([kind, value])}\n".encode())

    def take_save_request(self):
        return False

    def report_progress(self, progress):
        self.record("progress", asdict(progress))

    def report_place(self, place):
        self.record("place", place)

    def report_snapshot(self, folder, num_steps, meta):
        shutil.rmtree(self.folder / f"step-{num_steps}", ignore_errors=True)
        folder.rename(self.folder / f"step-{num_steps}")
        self.record("snapshot", {"step": num_steps, **meta})

    def report_stop(self, reason):
        self.record("stop", reason)

    def warn(self, text):
        self.record("warning", text)


@dataclass
class Attempt:
    """One start of the ranks. `cwd` gets the script's files, and `folder` everything else."""

    cwd: Path
    script: Path = SCRIPTS / "with_state.py"
    restore: Path | None = None
    skips: bool = False
    stops: bool = False
    until: dict | None = None
    every_s: float = 1e9
    patience_s: float = PATIENCE_S
    is_followed: bool = True
    is_restart: bool = False
    restore_from: str = "auto"
    known: tuple = ()  # the files that the agent knows from earlier attempts
    outdated: tuple = ()
    terminates: bool = False
    began_s: float = 0.0
    strategy: str = "auto"
    joined_machine: str = ""  # of rank 1, in a run that shares no data

    def run(self, **options):
        self.cwd.mkdir(exist_ok=True)
        self.folder = Path(tempfile.mkdtemp(dir=self.cwd.parent))
        (self.folder / "reports").touch()
        if self.restore:
            shutil.copytree(self.restore, self.folder / "restore")
        log = self.folder / "output"
        self.codes = await_exit([fork(log, self._run_rank, rank, options) for rank in (0, 1)], log)
        self.output = log.read_text()
        return self

    def succeed(self, **options):
        assert self.run(**options).codes == [0, 0], self.output[-1500:]
        return self

    def reports(self, kind):
        lines = (self.folder / "reports").read_text().splitlines()
        return [value for name, value in map(json.loads, lines) if name == kind]

    @property
    def newest(self):
        return self.folder / f"step-{self.reports('snapshot')[-1]['step']}"

    def resumed(self, cwd, **settings):
        """Return an attempt that continues this one in a copy of its files."""
        shutil.copytree(self.cwd, cwd)
        began_s = self.began_s or self.reports("snapshot")[0]["began_s"]
        settings = {"strategy": self.strategy, **settings}
        return Attempt(cwd, self.script, self.newest, is_restart=True, began_s=began_s, **settings)

    @property
    def kept(self):
        return self.folder / "kept" / "attempt"

    def _run_rank(self, rank, options):
        store = f"file://{self.folder}/store?rank={rank}&world_size=2"
        os.environ.update(RANK=str(rank), WORLD_SIZE="2", TEST_STORE=store)
        os.chdir(self.cwd)
        torch.set_num_threads(1)
        multiprocessing.set_start_method("fork", force=True)
        sys.argv, sys.path[:0] = [str(self.script), json.dumps(options)], [str(SCRIPTS)]
        catch_up.MAX_REPEATED_S, saving.PATIENCE_S = 0 if self.skips else 1e9, self.patience_s
        follow.MEETING_S = PATIENCE_S
        link = RecordingLink(self.folder, self.stops and not rank)
        end_skipping = QuietScript.end_skipping
        QuietScript.end_skipping = lambda quiet: (
            quiet._is_skipping and link.record("skipping", True),
            end_skipping(quiet),
        )
        origin = {"is_restoring": bool(self.restore), "earlier_since_s": self.began_s}
        origin["strategy"] = self.strategy
        if self.joined_machine:
            origin |= {"shares_data": False, "joined_machine": self.joined_machine * rank}
            receive = Peers._receive

            def record(peers, sender):
                link.record(f"received by {rank}", repr(tree := receive(peers, sender)))
                return tree

            Peers._receive = record
        if self.restore and not rank:
            origin["restore_folder"] = self.folder / "restore"
        link.is_termination_requested = self.terminates
        script_sigterm.agent_handler = signal.getsignal(signal.SIGTERM)
        if self.is_restart:
            origin["earlier_files"] = tuple(str(self.cwd / name) for name in self.known)
            origin["outdated_files"] = self.outdated
            origin |= {"kept_folder": self.kept, "restore_from": self.restore_from}
        settings = SnapshotSettings(self.folder, self.every_s, self.until or {}, **origin)
        following = following_training(link, settings)
        if self.is_followed:
            WriteWatcher(WrittenFiles(self.cwd, self.cwd / ".coterie")).install()
        try:
            with following if self.is_followed else contextlib.nullcontext():
                runpy.run_path(str(self.script), run_name="__main__")
        except CoterieError as error:
            link.record("error", repr(error))
            raise


def assert_same_files(folder, expected):
    """Assert that a script has written the same tensors and texts in two folders."""
    for pattern in ("*.pt", "*.txt"):
        assert {p.name for p in folder.glob(pattern)} == {p.name for p in expected.glob(pattern)}
    for path in expected.glob("*.txt"):
        assert (folder / path.name).read_text() == path.read_text()
    for path in expected.glob("*.pt"):
        torch.testing.assert_close(torch.load(folder / path.name), torch.load(path), rtol=0, atol=0)


def write_script(folder, loop):
    (folder / "script.py").write_text(START + loop + END)
    return folder / "script.py"
