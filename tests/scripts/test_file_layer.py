"""Every way to write a file is tested against every policy for a script's files."""

import io
import os
import pickle
import re
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from types import ModuleType
from unittest.mock import Mock

import numpy as np
import pytest
import safetensors.numpy
import safetensors.torch
import torch

from coterie.runs.folder.written_files import WrittenFiles
from coterie.scripts.files import write_watcher
from coterie.scripts.files.file_layer import Calls, Policy, intercept
from coterie.scripts.ranks.contract import SnapshotSettings
from coterie.scripts.ranks.restore.earlier_files import EarlierFiles
from coterie.scripts.ranks.restore.observe import Training
from coterie.scripts.ranks.restore.quiet import QuietScript
from coterie.scripts.user_loop.output.script_files import ScriptFiles, ScriptStatus, guard_files

pytestmark = pytest.mark.filterwarnings("ignore:.*torch.jit")
BEST = Path("out/best.npy")
OLD = b"trained"


def with_open(path):
    with open(path, "w") as file:
        file.write("new")


def with_file_object(path):
    with open(path, "wb") as file:
        torch.save(1, file)


def with_rename(path):
    with_open("out/next")
    os.replace("out/next", path)


def in_thread(path):
    with ThreadPoolExecutor() as pool:
        pool.submit(torch.save, 1, path).result()


WRITERS = {
    "torch": lambda path: torch.save(1, path),
    "torch-keywords": lambda path: torch.save(obj=1, f=path),
    "safetensors": lambda path: safetensors.torch.save_file({"w": torch.ones(1)}, path),
    "safetensors-keywords": lambda path: safetensors.torch.save_file(tensors={}, filename=path),
    "open": with_open,
    "pathlib": lambda path: path.write_text("new"),
    "copy": lambda path: shutil.copyfile(__file__, path),
    "pathlib-copy": lambda path: Path(__file__).copy(path),
    "pathlib-move": lambda path: Path(__file__).copy("out/next").move(path),
    "rename": with_rename,
    "numpy": lambda path: np.save(path, 1),
    "file-object": with_file_object,
    "thread": in_thread,
    "safetensors-numpy": lambda path: safetensors.numpy.save_file({"w": np.ones(1)}, path),
    "export": lambda path: torch.export.save(1, path),
}
# PyTorch 2.9 cannot script a module under Python 3.14.
if hasattr(torch.jit, "save") and torch.__version__ >= "2.10":
    WRITERS["jit"] = lambda path: torch.jit.save(torch.jit.script(torch.nn.Identity()), path)
every_writer = pytest.mark.parametrize("writer", WRITERS)


class Policies(ExitStack):
    """Applies policies until the test ends."""

    def record(self):
        watcher = write_watcher.WriteWatcher(WrittenFiles(Path.cwd(), Path(".coterie")))
        self.enter_context(watcher.install())
        return watcher.files

    def keep(self, **options):
        known = (str(BEST.absolute()),)
        settings = SnapshotSettings(Path.cwd() / ".coterie", earlier_files=known, **options)
        return self.enter_context(closing(EarlierFiles(settings, settings.folder / "kept")))

    def protect(self):
        quiet = QuietScript(lambda path: Path(path).parent.name == "out")
        self.enter_context(closing(quiet)).protect_files()

    def guard(self, status=ScriptStatus.CURRENT):
        self.enter_context(guard_files(ScriptFiles(lambda: status)))


@pytest.fixture
def policies(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    # Exporting a program takes seconds, so another native writer stands in.
    monkeypatch.setattr(torch.export, "save", torch.serialization.save)
    BEST.parent.mkdir()
    BEST.write_bytes(OLD)
    os.utime(BEST, (100, 100))
    with Policies() as policies:
        yield policies


@pytest.fixture(params=["real-ranks", "shared-batches"])
def write(request, writer):
    def write(path):
        with Policies() as own:
            if request.param == "shared-batches":
                own.guard()
            WRITERS[writer](path)

    return write


def states(files):
    return {name: record.state for name, record in files.records.all().items()}


@every_writer
def test_a_written_file_is_recorded(policies, write):
    files = policies.record()
    write(BEST)
    assert states(files) == {BEST.as_posix(): "finished"}
    assert files.own(BEST.as_posix())


@every_writer
def test_the_earlier_version_is_kept(policies, write):
    files = policies.record()
    earlier = policies.keep()
    write(BEST)
    assert BEST.read_bytes() != OLD
    assert files.own(BEST.as_posix())
    earlier.put_back(0.0)
    assert BEST.read_bytes() == OLD


@every_writer
def test_a_hidden_file_is_kept_when_it_is_written_again(policies, write):
    earlier = policies.keep(is_restoring=True, restore_from="coterie")
    assert not BEST.exists()
    assert not os.listdir("out")
    write(BEST)
    assert earlier.kept.kept_path(BEST.absolute()).read_bytes() == OLD


@every_writer
def test_a_protected_file_is_unchanged_and_a_new_one_is_written(policies, write):
    files = policies.record()
    policies.protect()
    write(BEST)
    write(Path("out/new.npy"))
    assert BEST.read_bytes() == OLD
    assert sorted(os.listdir("out")) == ["best.npy", "new.npy"]
    assert not files.own(BEST.as_posix())
    assert files.own("out/new.npy")


@every_writer
@pytest.mark.parametrize("status", [ScriptStatus.BEHIND, ScriptStatus.IDLE, ScriptStatus.STOPPED])
def test_an_agent_that_has_missed_steps_replaces_no_result(policies, writer, status):
    with Policies() as main_process:
        main_process.record()
        BEST.write_bytes(OLD)
    policies.record()
    policies.guard(status)
    WRITERS[writer](BEST)
    assert BEST.read_bytes() == OLD
    assert os.listdir("out") == [BEST.name]


@pytest.mark.parametrize(
    "change",
    [
        "open(BEST, 'a').write('again')",
        "file = open(BEST, 'r+b'); assert file.read() == OLD; file.truncate(0)",
        "BEST.unlink(); os.symlink('other', BEST)",
        "os.rename(BEST, 'older')",
        "shutil.rmtree('out'); os.mkdir('out')",
    ],
)
@pytest.mark.filterwarnings(
    "ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning"
)
def test_an_agent_that_is_behind_neither_extends_nor_removes_a_result(policies, change):
    policies.record()
    policies.guard(ScriptStatus.BEHIND)
    exec(change)
    assert BEST.read_bytes() == OLD


def test_an_agent_that_has_caught_up_appends_to_a_common_log(policies):
    with Policies() as main_process:
        main_process.record()
        BEST.write_bytes(OLD)
    policies.record()
    policies.guard(ScriptStatus.IDLE)
    with BEST.open("ab") as log:
        log.write(b"new")
    assert BEST.read_bytes() == OLD + b"new"


def test_an_agent_that_is_behind_changes_its_own_new_files(policies):
    policies.record()
    policies.guard(ScriptStatus.BEHIND)
    for text in ("first", "second"):
        Path("scratch").write_text(text)
    assert Path("scratch").read_text() == "second"


def test_a_log_gets_the_lines_that_follow_the_catching_up(policies):
    policies.record()
    status = ScriptStatus.BEHIND
    policies.enter_context(guard_files(files := ScriptFiles(lambda: status)))
    with BEST.open("w") as log:
        log.write("repeated")
        status = ScriptStatus.CURRENT
        files.reconnect_logs()
        log.write("new")
    assert BEST.read_bytes() == OLD + b"new"


@every_writer
def test_only_torch_save_brings_the_next_snapshot_forward(policies, writer):
    policies.protect()
    with (training := Training()).observed(Mock()):
        WRITERS[writer](BEST)
    assert training.has_saved == (writer in ("torch", "torch-keywords", "file-object", "thread"))


def test_the_order_of_policies_does_not_depend_on_when_they_begin_or_end(policies):
    seen = []

    def add(policy):
        handlers = {
            Calls.MAKE_FOLDER: lambda make, path: (seen.append(policy), make(path)),
            "os.mkdir": lambda *_: seen.append(policy.name),
        }
        return policies.enter_context(intercept(policy, handlers))

    original = os.mkdir
    first, *_ = map(add, (Policy.HIDE, Policy.KEEP, Policy.PROTECT, Policy.RECORD))
    first.close()
    os.mkdir("new")
    assert seen == [Policy.PROTECT, Policy.KEEP, Policy.RECORD, "RECORD", "KEEP", "PROTECT"]
    policies.close()
    assert os.mkdir is original


def test_open_still_behaves_like_a_built_in_function(policies):
    policies.record()
    policies.protect()
    assert pickle.loads(pickle.dumps(open)) is open is io.open
    with type("Reader", (), {"open": open})().open(file=BEST, mode="rb") as file:
        assert file.read() == OLD


def test_skipped_epochs_lose_the_scripts_hidden_files_but_not_those_of_a_library(policies):
    policies.record()
    with closing(QuietScript()) as quiet:
        quiet.begin(trained_since_s=0, is_skipping=True)
        exec("open('.result', 'w').close()", {"__name__": "__main__"})
        shutil.copyfile(BEST, ".cached")
    assert not Path(".result").exists()
    assert Path(".cached").exists()


def test_a_native_reader_is_noticed(policies):
    WRITERS["safetensors"](BEST)
    earlier = policies.keep()
    with safetensors.safe_open(filename=BEST, framework="pt"):
        assert earlier.newest_read() == str(BEST)


def test_the_manual_lists_the_replaced_functions():
    page = (Path(__file__).parents[2] / "docs/own-loop.md").read_text("utf-8")
    section = page.split("## What Coterie replaces")[1].split("\n## ")[0]
    rows = re.findall(r"^\| `(\w+)` \|(.*)", section, re.MULTILINE)
    listed = {f"{module}.{name}" for module, cell in rows for name in re.findall("`(.*?)`", cell)}
    assert listed == {name.replace(":", ".") for calls in Calls for name in calls.value}


def test_the_native_copy_of_windows_passes_the_policies(policies, monkeypatch):
    windows = ModuleType("_winapi")
    windows.CopyFile2 = native = lambda source, target, flags: pytest.fail("It opens no file.")
    monkeypatch.setitem(sys.modules, "_winapi", windows)
    monkeypatch.setattr(shutil, "_winapi", windows)
    windows.COPY_FILE_ALLOW_DECRYPTED_DESTINATION = 8
    with Policies() as own:
        own.protect()
        shutil.copy2(__file__, BEST)
        shutil.copy2(__file__, "out/new")
    assert BEST.read_bytes() == OLD
    assert Path("out/new").read_bytes() == Path(__file__).read_bytes()
    assert windows.CopyFile2 is native
