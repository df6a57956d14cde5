"""Another machine keeps a copy of a run, from which it can resume alone."""

from __future__ import annotations

import os
import shlex
import shutil
import time
import zipfile
from pathlib import Path

import pytest
from typer.testing import CliRunner

from coterie.cli import app
from coterie.cluster.offers import backup
from coterie.cluster.received import backup_keeper
from coterie.cluster.received.backup_copy import AcceptedJob, BackupCopy
from coterie.cluster.received.models import ModelReceiver
from coterie.config.job import load_job
from coterie.data.files.sources import DataSource
from coterie.errors import CoterieError
from coterie.rounds.coordinator.state.sample_ledger import SampleLedger
from coterie.runs.checkpoints import checkpoint
from coterie.runs.folder.backup_folder import BackupFolder
from tests.support.fetch_channel import FetchChannel

RUN = Path("runs/rows")


def coterie(*words: object, exit_code: int = 0) -> str:
    result = CliRunner().invoke(app, list(map(str, words)))
    assert result.exit_code == exit_code, result.output
    return " ".join(result.output.split())


class Machines(FetchChannel):
    """The provider of a run in the working directory, and an agent in the folder `second`."""

    def open(self, name: str = "laptop", share_data: str = "true", *keys: str) -> BackupCopy:
        job = load_job(RUN / "job.yaml", ["backup_on=laptop", f"share_data={share_data}", *keys])
        self.log, self.agent, second = [], self.client(name), Path("../second").resolve()
        self.provider = backup.BackupProvider(job, RUN, lambda event: self.log.append(event.text))
        self.provider.serve(self.broker)
        self.provider.tick()
        accepted = AcceptedJob(job.model_copy(update={"root": str(second)}), {})
        folder = BackupFolder(second / "runs", "copy")
        return BackupCopy(self.agent, ModelReceiver(self.agent), accepted, folder)

    def await_log(self, text: str) -> None:
        for _ in range(6000):
            self.provider.tick()
            if text in " ".join(self.log):
                return
            time.sleep(0.01)
        raise AssertionError(self.log)


@pytest.fixture
def machines(tmp_path, monkeypatch):
    (tmp_path / "first").mkdir()
    monkeypatch.chdir(tmp_path / "first")
    monkeypatch.setattr(backup_keeper, "POLL_S", 0.01)
    Path("rows.csv").write_text("x,y\n" + "".join(f"{n / 7},{'ab'[n > 20]}\n" for n in range(40)))
    coterie("train", "rows.csv", "--label", "y", "--set", "batch=8", "--set", "until.steps=2")
    with Machines() as opened:
        yield opened


def train_until(step: int) -> None:
    coterie("train", "rows.yaml", "--resume", "--set", f"until.steps={step}")


def test_a_resumed_copy_gives_the_weights_of_the_original(machines, tmp_path):
    copy = machines.open()
    assert copy.update().step == 2
    train_until(5)
    report, folder = copy.update(), copy.folder.path
    assert (report.missing, os.listdir(folder / "checkpoints")) == ("", ["step-5"])
    assert (folder / "split.hashes").read_bytes() == (RUN / "split.hashes").read_bytes()
    train_until(9)
    expected = checkpoint.load(RUN).files["model.safetensors"]
    os.chdir(tmp_path)
    shutil.rmtree("first")
    coterie(*shlex.split(report.command)[1:], "--set", "until.steps=9")
    assert checkpoint.load(folder).files["model.safetensors"] == expected
    assert "exactly once" in coterie("audit", folder)
    (own := copy.folder.inputs / "own.csv").touch()
    coterie("runs", "rm", folder)
    assert set(folder.rglob("*")) == {own, own.parent}


def test_several_files_are_copied_in_their_order(machines):
    for folder in map(Path, "ab"):
        folder.mkdir()
        (folder / "rows.csv").write_text(folder.name)
    with zipfile.ZipFile("all.zip", "w") as archive:
        archive.writestr("in/c.csv", "c")
        archive.writestr("in/d.csv", "d")
    copy = machines.open("laptop", "true", "task.train=['all.zip#in/c.csv', '?/rows.csv']")
    job, missing = copy.inputs
    files = DataSource.of(job.task.train, copy.folder.inputs).files()
    assert ([file.read_bytes() for file in files], missing) == ([b"c", b"a", b"b"], "")


def test_a_folder_of_parts_is_copied_with_its_partitions(machines):
    for folder in (Path("out/y=a%2Fb"), Path("out/y=c")):
        folder.mkdir(parents=True)
        (folder / "part-0.csv").write_text("x\n1\n")
    copy = machines.open("laptop", "true", "task.train=out")
    job, missing = copy.inputs
    shutil.rmtree("out")
    [table] = DataSource.of(job.task.train, copy.folder.inputs).files()
    assert (table.read_bytes().split(), missing) == ([b"x,y", b"1,a/b", b"1,c"], "")


def test_a_resumed_copy_is_not_overwritten(machines):
    copy = machines.open()
    coterie(*shlex.split(copy.update().command)[1:], "--set", "until.steps=3")
    with pytest.raises(CoterieError, match="has been resumed"):
        copy.update()
    assert checkpoint.load(copy.folder.path).step == 3
    assert machines.open().folder.path.name == "copy-2"


def test_a_checkpoint_is_copied_only_when_the_log_has_its_samples(machines):
    train_until(3)
    copy, ledger, steps = machines.open(), SampleLedger(num_train=32), []
    ledger.lease_rounds({"a": 8}, 1, 4)
    for number in range(1, 5):
        ledger.commit(number, ["a"])
        ledger.take_unlogged()
        machines.provider.tick(ledger.last_logged_round)
        steps.append((report := copy.update()) and report.step)
    assert steps == [None, None, 2, 3]


def test_the_last_warning_says_that_the_backup_machine_never_joined(machines):
    machines.open(name="second")
    machines.provider.finish()
    assert "No machine has joined with the name laptop" in machines.log[-1]


def test_a_damaged_checkpoint_is_reported_and_leaves_the_copy_intact(machines):
    copy = machines.open()
    copy.update()
    train_until(3)
    (RUN / "checkpoints/step-3/model.safetensors").write_text("damaged")
    keeper = backup_keeper.BackupKeeper(machines.agent, lambda run_id: copy)
    machines.await_log("laptop could not copy the run")
    machines.provider.finish()
    keeper.close(waits=True)
    assert "has not copied the last checkpoint" in machines.log[-1]
    assert checkpoint.load(copy.folder.path).step == 2


def test_the_owner_sees_the_state_of_the_copy(machines, monkeypatch):
    copy = machines.open(share_data="false")
    with monkeypatch.context() as patch:
        patch.setattr(backup, "SILENCE_S", 0.0)
        machines.await_log("The run has no backup. laptop is not connected.")
    keeper = backup_keeper.BackupKeeper(machines.agent, lambda run_id: copy)
    machines.await_log("lacks the data. Start the run with --share-data")
    assert not list(copy.folder.path.rglob("*.csv"))
    train_until(3)
    machines.provider.finish()
    keeper.close(waits=True)
    assert machines.log[-1] == "laptop has a copy of step 3."


def test_other_agents_and_impossible_backups_are_refused(machines):
    with pytest.raises(CoterieError, match="Only laptop may copy"):
        machines.open("other").update()
    for name, text in (("laptop", "Add --invite"), ("agent-0", "host name"), ("a b", "host name")):
        assert text in coterie("train", "rows.yaml", "--backup-on", name, exit_code=2)
