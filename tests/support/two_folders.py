"""Two ranks in two folders, with the real classes that exchange files, but without processes."""

import os
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import chdir, contextmanager, nullcontext
from types import SimpleNamespace

from coterie.cluster.transport.fetch.endpoint import ProviderUnavailable
from coterie.runs.folder.written_files import RECORDS_FOLDER, WrittenFiles
from coterie.scripts.file_hub.script_files import FolderHub
from coterie.scripts.files.folder_scan import FolderScan
from coterie.scripts.files.folder_sync import FolderSync
from coterie.scripts.files.read_on_demand import ReadOnDemand
from coterie.scripts.files.write_watcher import WriteWatcher, record_after_kill
from coterie.scripts.ranks.files.barriers import FileBarrier
from coterie.scripts.ranks.files.folder_uses import FolderUses

NAMES = ("desk", "laptop")
FINISHED = SimpleNamespace(wait=lambda timeout_s: True)


class DirectLink:
    """Stands for the broker and the laptop's client, and counts what passes between them."""

    name = "laptop"

    def __init__(self):
        self.handlers = {}
        self.num_requests = self.num_bytes = 0
        self.max_requests = float("inf")  # after which the laptop is lost

    def provide(self, service, handler):
        self.handlers[service] = handler

    def request(self, service, body, wait_s=None):
        if self.num_requests >= self.max_requests:
            raise ProviderUnavailable("The laptop is lost.")
        (response := Future()).set_result(self.handlers[service](self.name, body))
        self.num_requests += 1
        self.num_bytes += len(body) + len(response.result())
        return response

    def close(self):
        pass


class Group:
    """The ranks' process group, which counts its reductions."""

    def __init__(self):
        self.num_reductions = 0
        self.meeting = threading.Barrier(2, timeout=60)
        self._values = {}

    def maximum(self, value):
        self._values[threading.current_thread()] = value
        self.meeting.wait()
        result = max(self._values.values())
        if self.meeting.wait() == 0:
            self.num_reductions += 1
            self._values = {}
        self.meeting.wait()
        return result


class TwoFolders:
    """A run on `desk` with a rank there, and another one on `laptop`."""

    def __init__(self, top):
        self.top = top
        self.desk, self.laptop = (top / name for name in NAMES)
        run_folder = self.desk / "runs" / "train"
        run_folder.mkdir(parents=True, exist_ok=True)
        (run_folder / ".in-use").touch()
        self.laptop.mkdir(exist_ok=True)
        self.is_idle = True
        self.hub = FolderHub(self.desk, run_folder, lambda event: None, lambda: self.is_idle)
        self.link = DirectLink()
        self.hub.serve(self.link)
        self.sync = FolderSync(self.link, self.laptop)
        self.sync.report()
        self._records = {"desk": run_folder / RECORDS_FOLDER, "laptop": self.sync.files.folder}
        self._num_attempts = 0
        self.start_ranks()

    def start_ranks(self):
        self._num_attempts += 1
        self.is_idle = False
        self.group = Group()
        self.watchers, self.barriers, self._agent_scans = {}, {}, {}
        for name, request in zip(NAMES, (None, self._request), strict=True):
            files = WrittenFiles(self.top / name, self._records[name])
            self._agent_scans[name] = FolderScan(files)
            uses = FolderUses(files, str(self._num_attempts))
            scan = FolderScan(files)
            self.watchers[name] = WriteWatcher(files, uses=uses, scan=scan)
            self.barriers[name] = FileBarrier(self.watchers[name], request)
        self.watchers["laptop"].report = self.sync.report

    def _request(self, fetches):
        self.sync.pass_barrier(fetches)
        return FINISHED

    @contextmanager
    def rank(self, name):
        """Let this thread act as the rank of one machine."""
        watcher = self.watchers[name]
        demand = ReadOnDemand(watcher.files, self.sync.read)
        fetching = demand.install() if name == "laptop" else nullcontext()
        with chdir(self.top / name), watcher.install(), fetching:
            yield

    def step(self):
        for watcher in self.watchers.values():
            watcher.note_step()

    def seen_on(self, name):
        """Return the files that the rank of a machine finds if it reads all of them."""
        if name == "laptop":
            self.sync.read([*self.sync.files.offered.all()])
        return contents(self.top / name)

    def barrier(self, here="desk"):
        """Pass a barrier, in which this thread is the rank of one machine."""

        def wait(name):
            try:
                self.barriers[name].exchange(self.group, self.group.maximum, True, True)
            except threading.BrokenBarrierError:
                pass
            except BaseException:
                self.group.meeting.abort()
                raise

        with ThreadPoolExecutor(1) as thread:
            other = thread.submit(wait, NAMES[here == "desk"])
            wait(here)
            other.result()

    def restart(self):
        """Kill both ranks, and start the next attempt."""
        for name, scan in self._agent_scans.items():
            record_after_kill(self.watchers[name].files, scan)
        self.is_idle = True
        while not self.hub.exchange(self._num_attempts, ["laptop"]):
            self.sync.report()
            self.sync.work()
            self.sync.report()
        self.start_ranks()

    def finish(self):
        """Let both scripts end, and return the notes of the run's summary."""
        for watcher in self.watchers.values():
            watcher.finish()
        self.is_idle = True
        self.sync.close()
        return self._conclude()

    def lose_laptop(self, then_succeeds=False):
        """End the run without another message from the laptop, and return the summary's notes."""
        self.is_idle = True
        self.hub.exchange(self._num_attempts, [])
        self.hub._peers["laptop"].heard_s -= 60
        return self._conclude(is_cut_short=not then_succeeds)

    def _conclude(self, is_cut_short=False):
        self.hub.finish(str, is_cut_short)
        return "\n".join(filter(None, [*self.hub.notes, self.hub.failure]))


def contents(folder):
    """Return the text of each of the script's files by its name."""
    found = {}
    for parent, folders, names in os.walk(folder):
        folders[:] = {*folders} - {"runs", ".coterie"}
        for name in names:
            path = folder / parent / name
            found[path.relative_to(folder).as_posix()] = path.read_text("utf-8")
    return found
