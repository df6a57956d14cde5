"""Collects what a job's processes have done on this machine, apart from changing its workspace."""

from __future__ import annotations

import os
import re
import shutil
import sys
import tempfile
import threading
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

import coterie
from coterie.cluster.transport.fetch.files import block_hash
from coterie.cluster.workspaces import roles, tree
from coterie.cluster.workspaces.messages import Findings, is_valid_name
from coterie.cluster.workspaces.startup import sitecustomize as log
from coterie.cluster.workspaces.unfinished import UnfinishedFiles
from coterie.machine.dependencies.native_packages import OBSERVED_PACKAGES
from coterie.machine.files.shared_reads import open_shared
from coterie.machine.files.written_paths import Read
from coterie.machine.host.identity import config_folder
from coterie.runs.folder.written_files import REPORTING_FILE, key_of, stamp_of

LOG_FILE = "observed"
GIT_LOG_FILE = "git-trace"
MAX_PATHS = 1000  # of one kind, in the last report
MAX_COMPARED_BYTES = 1 << 20  # of a file outside the workspace whose content is compared
MAX_TOTAL_COMPARED_BYTES = 64 << 20
CLOCK_ERROR_NS = 2 * 10**9  # Some file systems round the times of files.
OF_SYSTEM = re.compile(r"/(dev(?!/shm/(?!torch_|sem\.))|proc|sys|run|var/(run|cache))/")
# Libraries fill these again wherever they run, so they hold no results.
OF_LIBRARY = re.compile(
    r"/(\.cache/(coterie|huggingface|torch\w*|matplotlib|fontconfig|pip|uv)|\.config/matplotlib"
    r"|\.nv|\.triton|\.matplotlib|\.keras/keras\.json|torchinductor_[^/]*|__pycache__"
    r"|_remote_module_non_scriptable\.py)(/|$)"
)
# These hidden entries of the home folder hold caches, installations, logins and shell settings.
OF_ACCOUNT = re.compile(
    r"~/\.(config|local(/share)?|keras)$"
    r"|~/\.(config/|local/share/)?(cache|local/(bin|lib|state)|coterie|ssh|git(config)?|terminfo"
    r"|bash\w+|zsh\w+|profile|inputrc|fonts|fontconfig|nv|triton|matplotlib|keras/keras\.json"
    r"|netrc|conda|pyenv|uv|nvm|npm|cargo|rustup|Xauthority|CFUserTextEncoding)(/|$)"
)
# These services start programs, which are then outside the job's tree of processes.
SERVICE_SOCKET = re.compile(r"/((docker|podman|containerd)\.sock|systemd/private|tmux-\d+/[^/]+)$")
CACHE_VARIABLE = re.compile(r"(HF|TORCH)_HOME|HF_\w+_CACHE|COTERIE_MEASUREMENTS")


def folder_identity(path: str) -> str:
    """Return a text that two machines agree on only if they share this folder."""
    with suppress(OSError):
        found = os.stat(path)
        return f"{found.st_ino} {found.st_ctime_ns}"
    return ""


def small_file_digest(path: str) -> str:
    """Return a digest that no cache has supplied, or "" if the file cannot be read."""
    if os.path.isfile(path):
        with suppress(OSError), open_shared(Path(path)) as file:
            return block_hash(file.read(MAX_COMPARED_BYTES))
    return ""


class Observer:
    """Reads the log of the job's Python processes, and the seccomp filter's reports."""

    def __init__(self, folder: Path, workspace: Path, is_at_home: bool) -> None:
        self._folder = folder
        self._workspace = workspace
        self._is_at_home = is_at_home
        self._offset_bytes = 0
        self._compared_bytes = 0
        self._has_hidden_writes = False
        self._has_interrupted_call = False
        self._seen = defaultdict[str, set[str]](set)
        # The filter's new reads, as a kind of record, a path, and whether the process is Python.
        self._reads: set[tuple[str, str, bool]] = set()
        self._opened = defaultdict[str, set[str]](set)  # outside the workspace, by folder
        self._num_reads = Counter[str]()  # by folder
        self._lock = threading.Lock()
        self.unfinished = UnfinishedFiles(workspace)
        (folder / LOG_FILE).touch()
        self._began_ns = (folder / LOG_FILE).stat().st_mtime_ns - CLOCK_ERROR_NS

    def variables(
        self, has_reads: bool, watched: Collection[str], required: Collection[str]
    ) -> dict[str, str]:
        """Return the variables with which the job's processes log what they do."""
        variables = {log.LOG_VARIABLE: str(self._folder / LOG_FILE)}
        variables |= {log.READS_VARIABLE: "1"} if has_reads else {}
        if not self._is_at_home:
            variables[log.NAMES_VARIABLE] = "=".join(watched)
            variables[log.REQUIRED_VARIABLE] = "=".join(required)
            variables["GIT_TRACE2"] = str(self._folder / GIT_LOG_FILE)
            # A repository around this machine's workspaces is not the job's.
            variables["GIT_CEILING_DIRECTORIES"] = str(self._workspace)
        return variables

    def on_write(self, path: str, flags: int) -> None:
        if not path:
            self._has_hidden_writes = True
        elif not OF_SYSTEM.match(path):  # A DataLoader creates shared memory for each batch.
            with self._lock:
                self._seen[log.kind_of_open(flags)].add(path)

    def on_interrupt(self) -> None:
        self._has_interrupted_call = True

    def on_read(self, path: str, read: Read, pid: int) -> None:
        """Record a read that the filter reports. The job waits meanwhile, so this must be fast."""
        if read == "connect":
            with self._lock:
                self._reads.add((log.CONNECTED, path, False))
            return
        if "-packages/" in path or "/__pycache__" in path or OF_SYSTEM.match(path):
            return
        if read == "list":
            kind = log.LISTED
        elif not os.access(path, os.F_OK):
            kind = log.ABSENT
        elif read == "check" or path.startswith(f"{self._workspace}/"):
            return
        else:
            opened = self._opened[os.path.dirname(path)]
            if path in opened or len(opened) > log.MAX_READS_IN_FOLDER:
                return
            opened.add(path)
            kind = log.READ
        is_python = bool(roles.PYTHON.fullmatch(os.readlink(f"/proc/{pid}/exe")))
        with self._lock:
            self._reads.add((kind, path, is_python))

    def _new_records(self, is_last: bool) -> defaultdict[str, set[str]]:
        """Return the new paths and names from the log and the filter, by their kind."""
        with self._lock:
            # Python lists its import path before it can log that those listings do not count.
            early = {
                (k, p, True) for k, p, is_python in self._reads if is_python and k == log.LISTED
            }
            reads = self._reads.copy() if is_last else self._reads - early
            self._reads -= reads
        data = b""
        with suppress(OSError), (self._folder / LOG_FILE).open("rb") as file:
            file.seek(self._offset_bytes)
            data = file.read()
        self._offset_bytes += data.rfind(b"\0") + 1
        new = defaultdict[str, set[str]](set)
        with self._lock:
            for record in map(os.fsdecode, data.split(b"\0")[:-1]):
                if record[:1] in (log.BEGUN, log.FINISHED):
                    with suppress(ValueError):  # A full disk has cut the record off.
                        self.unfinished.see(record[:1], record[1:])
                elif record[1:] not in self._seen[record[:1]]:
                    self._seen[record[:1]].add(record[1:])
                    new[record[:1]].add(record[1:])
            for kind, path, is_python in reads:
                if path not in self._seen[kind] and not (
                    is_python and path in self._seen[log.IGNORED]
                ):
                    self._seen[kind].add(path)
                    new[kind].add(path)
        return new

    def news(self, is_last: bool = False) -> Findings:
        """Return what the job has looked for since the last call."""
        new = self._new_records(is_last)
        read = [path for path in new[log.READ] | new[log.LISTED] if self._is_users(path)]
        code = new[log.EXECUTED] - self._seen[log.REPLACED] if self._is_at_home else set()
        # If both machines share the folder, what the job has created since is also at home.
        stamped = [*read, *filter(os.path.exists, new[log.ABSENT])]
        findings = Findings(
            absent=self._names(new[log.ABSENT]),
            listed=self._names(new[log.LISTED]),
            absent_outside=self._outside(new[log.ABSENT]),
            read_outside=self._outside(read),
            stamps={n: stamp_of(os.path.realpath(p)) for p in stamped for n in self._outside([p])},
            digests=self._digests(read),
            live_code=self._outside(
                p for p in map(os.path.realpath, code) if not self._is_tools(p)
            ),
            missing_modules=sorted(filter(str.isidentifier, new[log.MISSING_MODULE])),
            variables=sorted(new[log.VARIABLE]),
        )
        if self._is_at_home:
            return findings.model_copy(update={"has_hidden_writes": bool(new[log.STARTED])})
        values: dict[str, object] = {
            "services": self._outside(filter(self._is_service, new[log.CONNECTED])),
            "sampled_folders": self._sampled_folders(new[log.READ]),
            "has_git_failed": self._has_git_failed(new[log.STARTED]),
            "has_hidden_writes": self._has_hidden_writes,
            "has_interrupted_call": self._has_interrupted_call,
        }
        if not self._has_filter:
            values["has_hidden_writes"] = bool(new[log.STARTED])
            values["unobserved_packages"] = sorted(new[log.NATIVE_PACKAGE] - OBSERVED_PACKAGES)
        return findings.model_copy(update=values)

    def summary(self, missing: Collection[str]) -> Findings:
        """Return the last reads of a job that has ended, and the files that it has left behind."""
        news = self.news(is_last=True)
        with self._lock:
            seen = defaultdict[str, set[str]](set, {k: {*v} for k, v in self._seen.items()})
        appended = seen[log.APPENDED] - seen[log.REPLACED] - seen[log.WRITTEN]
        values: dict[str, object] = {
            "appended": self._names(appended),
            "updated": self._names(seen[log.APPENDED] | seen[log.WRITTEN]),
            "removed_links": self._names(seen[log.REMOVED_LINK]),
        }
        if not self._is_at_home:
            written = seen[log.APPENDED] | seen[log.REPLACED] | seen[log.WRITTEN]
            if not self._has_filter:
                written |= self._files_in(seen[log.CREATED_FOLDER])
            left = {n: p for p in self._left_outside(written) for n in self._outside([p])}
            # The caches and settings of an account hold no results.
            names = [name for name in sorted(left) if not OF_ACCOUNT.match(name)][:MAX_PATHS]
            values |= {
                "replaced": [n for n in self._names(seen[log.REPLACED]) if key_of(n) in missing],
                "left_outside": names,
                "stamps": news.stamps | {name: stamp_of(left[name]) for name in names},
            }
        return news.model_copy(update=values)

    def unfinished_names(self, ended_ns: int | None = None) -> list[str]:
        """Name the files that may be half-written, except for logs that were only appended to."""
        with self._lock:
            logs = self._seen[log.APPENDED] - self._seen[log.REPLACED]
        return self._names(self.unfinished.paths(ended_ns) - logs)

    def whole_files_outside(self) -> dict[str, str]:
        """Return the files outside the workspace that hold only what the job has written.

        The result maps their paths to those in reports. Call this once the job has ended.
        """
        with self._lock:
            replaced = {*self._seen[log.REPLACED]}
        with suppress(OSError):  # The last records may not have been reported yet.
            records = map(os.fsdecode, (self._folder / LOG_FILE).read_bytes().split(b"\0"))
            replaced |= {record[1:] for record in records if record[:1] == log.REPLACED}
        files = [p for p in self._left_outside(replaced) if os.path.isfile(p)]
        paths = {p: n for p in files if not os.path.islink(p) for n in self._outside([p])}
        paths = {p: n for p, n in paths.items() if "/.cache/" in n or not OF_ACCOUNT.match(n)}
        return paths if len(paths) < MAX_PATHS else {}

    @property
    def _has_filter(self) -> bool:
        return (self._folder / REPORTING_FILE).exists()

    def _digests(self, read: Iterable[str]) -> dict[str, str]:
        """Return the digests of the small files outside the workspace, smallest first."""
        items = [(i, p) for p in read if (i := tree.item_at(os.path.realpath(p)))]
        digests = {}
        for size_bytes, path in sorted((i.num_bytes, p) for i, p in items if i.kind == "file"):
            room_bytes = min(MAX_COMPARED_BYTES, MAX_TOTAL_COMPARED_BYTES - self._compared_bytes)
            for name in self._outside([path]) if size_bytes <= room_bytes else ():
                self._compared_bytes += size_bytes
                if digest := small_file_digest(path):
                    digests[name] = digest
        return digests

    def _is_service(self, path: str) -> bool:
        return bool(SERVICE_SOCKET.search(path)) and os.path.exists(path)

    def _sampled_folders(self, read: Collection[str]) -> dict[str, str]:
        """Identify the folders in which the job has read more files than were reported."""
        self._num_reads.update(map(os.path.dirname, read))
        examples = {os.path.dirname(path): path for path in read}
        return {
            name: folder_identity(folder)
            for folder, example in examples.items()
            if self._num_reads[folder] > log.MAX_READS_IN_FOLDER and self._is_users(example)
            for name in self._outside([folder])
        }

    def _names(self, paths: Iterable[str]) -> list[str]:
        prefix = f"{self._workspace}{os.sep}"
        names = (p[len(prefix) :].replace(os.sep, "/") for p in paths if p.startswith(prefix))
        return sorted(filter(is_valid_name, names))

    def _outside(self, paths: Iterable[str]) -> list[str]:
        """Return the paths outside the workspace, with `~` for the home folder."""
        home = os.path.join(os.path.expanduser("~"), "")
        others = (each for each in paths if not Path(each).is_relative_to(self._workspace))
        shown = (f"~/{p[len(home) :]}" if p.startswith(home) else p for p in others)
        return sorted(each.replace(os.sep, "/").encode(errors="replace").decode() for each in shown)

    def _is_users(self, path: str) -> bool:
        """Return whether a path holds data that another machine had before the job began."""
        if self._is_at_home or self._is_tools(path):
            return False
        with suppress(OSError):
            return os.stat(path).st_ctime_ns < self._began_ns
        return False

    def _is_tools(self, path: str) -> bool:
        """Return whether a path belongs to Python, Coterie, a cache or the account."""
        installed = (sys.prefix, sys.base_prefix, Path(coterie.__file__).parents[1])
        if os.path.join(path, "").startswith(tuple(os.path.join(p, "") for p in installed)):
            return True
        return self._is_spare(path) or any(map(OF_ACCOUNT.match, self._outside([path])))

    def _is_spare(self, path: str) -> bool:
        caches = [value for name, value in os.environ.items() if CACHE_VARIABLE.fullmatch(name)]
        caches.append(os.path.join(os.environ.get("XDG_CACHE_HOME", ""), "coterie"))
        own = [self._folder.parent, config_folder(), *map(Path, filter(os.path.isabs, caches))]
        is_own = any(map(Path(path).is_relative_to, own))
        return is_own or bool(OF_SYSTEM.match(path) or OF_LIBRARY.search(Path(path).as_posix()))

    def _files_in(self, folders: set[str]) -> set[str]:
        """List where native code may have written: the job's folders, and the home folder."""
        folders = (folders | {os.path.expanduser("~")}) - {tempfile.gettempdir(), "/tmp"}
        outer = (Path(each) for each in folders if not Path(each).is_relative_to(self._workspace))
        return {str(p) for folder in outer for p in folder.glob("[!.]*") if os.path.isfile(p)}

    def _left_outside(self, written: set[str]) -> set[str]:
        """Return the files outside the workspace that the job has changed and that still exist."""
        left = set()
        for path in (each for each in written if not OF_SYSTEM.match(each)):
            real = os.path.realpath(path)
            is_inside = Path(path).is_relative_to(self._workspace)
            if os.path.islink(path) and (os.path.isdir(path) or not is_inside):
                real = path  # The job has created this link, rather than written through it.
            if not Path(real).is_relative_to(self._workspace) and not self._is_spare(real):
                with suppress(OSError):
                    found = os.lstat(real)
                    is_changed = max(found.st_mtime_ns, found.st_ctime_ns) >= self._began_ns
                    if is_changed and (item := tree.item_at(real)) and item.kind != "tool":
                        left.add(real)
        return left

    def _has_git_failed(self, started: Iterable[str]) -> bool:
        with suppress(OSError):
            return b" code:128" in (self._folder / GIT_LOG_FILE).read_bytes()
        return any(Path(each).stem == "git" for each in started) and not shutil.which("git")
