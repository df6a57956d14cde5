"""Adds a job's packages in a cached environment above this machine's PyTorch and Coterie."""

from __future__ import annotations

import hashlib
import os
import platform
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
import venv
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import coterie
from coterie.cluster.workspaces.interpreter import Installed, distributions, probe
from coterie.cluster.workspaces.packages import (
    MACHINES_OWN,
    TORCH_EXTENSIONS,
    Packages,
    dependencies,
)
from coterie.config.hidden_secrets import hide_secrets
from coterie.debug_log import log_fallback
from coterie.errors import JobError
from coterie.machine.dependencies.installer import PYTHON, Installer, InstallError, failure_reason
from coterie.machine.dependencies.libraries import MODEL_LIBRARIES
from coterie.machine.files.eviction import CacheEntry, evict_oldest
from coterie.machine.files.file_locks import lock
from coterie.machine.processes.child_process import describe_exit, kill_group, start_process
from coterie.machine.processes.python_command import code_command

MAX_CACHE_BYTES = 10 * 10**9
BUILD_TIMEOUT_S = 1800.0
RETRY_AFTER_S = 600.0  # An offline machine should not wait for the index before every job.
POLL_S = 0.02
READY = "ready"  # This file is written last. It holds the size, and its time is the last use.

_retry_at_s: dict[Path, float] = {}


@contextmanager
def provide(
    packages: Packages, cache: Path, may_install: bool, is_cancelled: Callable[[], bool]
) -> Iterator[str]:
    """Yield an interpreter that has a job's packages, or raise JobError.

    A package that this machine has keeps its version if the submitter's cannot be installed.
    """
    base = distributions(sys.path)
    if may_install and (wanted := packages.with_extras) and wanted.required.keys() - base.keys():
        with ExitStack() as stack:
            try:
                python = stack.enter_context(provide(wanted, cache, may_install, is_cancelled))
            except JobError:
                log_fallback("The job starts without Coterie's extras.")
            else:
                yield python
                return
    fixed = {"coterie", "torch", *TORCH_EXTENSIONS, *packages.private}
    fixed.update(filter(MACHINES_OWN.fullmatch, base.keys() - {"setuptools", "wheel"}))
    missing = packages.required.keys() - base.keys()
    if names := ", ".join(sorted(missing & fixed)):
        raise JobError(
            f"The machine lacks {names}. Install {names} there, because Coterie does not add "
            "PyTorch's extensions or packages that came from a path or URL."
        )
    names = ", ".join(sorted(missing))
    if missing and not may_install:
        raise JobError(f"The machine lacks {names}. Install {names} there, or add --accept-code.")
    present = packages.required.keys() - missing - fixed
    differing = {name for name in present if base[name].version != packages.required[name]}
    python = sys.executable
    with ExitStack() as stack:
        if may_install and (missing or differing):
            content = packages.model_dump_json(exclude={"search_path", "outside", "with_extras"})
            key = repr((content, python, sys.version, sorted(d.folder for d in base.values())))
            entry = cache.absolute() / hashlib.sha256(key.encode()).hexdigest()[:16]
            build = _Build(packages, base, fixed, is_cancelled, time.monotonic() + BUILD_TIMEOUT_S)
            try:
                if missing or time.monotonic() >= _retry_at_s.get(entry, 0.0):
                    python = stack.enter_context(build.use(entry, missing, differing))
            except (InstallError, OSError) as error:
                _retry_at_s[entry] = time.monotonic() + RETRY_AFTER_S
                if missing:
                    raise JobError(
                        f"The machine could not add {names} ({error}). Install {names} there."
                    ) from error
        yield python


def installed_versions(python: str, packages: Packages) -> dict[str, str]:
    """Return an interpreter's versions of Python, PyTorch and a job's packages."""
    is_own = python == sys.executable
    version, path = (platform.python_version(), sys.path) if is_own else probe(python)[:2]
    found = distributions(path)
    names = sorted(found.keys() & {"torch", *packages.required, *packages.indirect})
    return {"python": version} | {name: found[name].version for name in names}


@dataclass
class _Build:
    packages: Packages
    base: dict[str, Installed]
    fixed: set[str]  # These are neither added nor replaced.
    is_cancelled: Callable[[], bool]
    deadline_s: float

    @contextmanager
    def use(self, entry: Path, missing: set[str], differing: set[str]) -> Iterator[str]:
        """Build a cache entry unless it exists, and protect it from removal."""
        entry.parent.mkdir(parents=True, exist_ok=True)
        with entry.with_suffix(".use").open("ab") as in_use:
            self._wait(lambda: lock(in_use.fileno(), is_shared=True))
            with entry.with_suffix(".build").open("ab") as building:
                self._wait(lambda: lock(building.fileno()))
                ready = next(entry.glob(f"*/{READY}"), None) or self._build(
                    entry, missing, differing
                )
            ready.touch()
            _trim(entry)
            yield str(ready.parent / PYTHON)

    def _build(self, entry: Path, missing: set[str], differing: set[str]) -> Path:
        """Pin fewer packages in each attempt, since a version may not exist for this Python."""
        models = {name for name in differing if name.replace("-", "_") in MODEL_LIBRARIES}
        indirect = self.packages.indirect.keys() - self.base.keys()
        choices = (missing | differing | indirect, missing | models, missing)
        shutil.rmtree(entry, ignore_errors=True)
        entry.mkdir(exist_ok=True)
        for pinned in dict.fromkeys(frozenset(each) for each in choices if each):
            # The installer of a killed process may still write to an earlier folder.
            folder = Path(tempfile.mkdtemp(dir=entry))
            try:
                self._install(folder, pinned)
            except InstallError as error:
                failure = error
                shutil.rmtree(folder, ignore_errors=True)
            else:
                (folder / READY).write_text(str(sum(f.lstat().st_size for f in folder.rglob("*"))))
                return folder / READY
        raise failure

    def _install(self, folder: Path, pinned: frozenset[str]) -> None:
        venv.create(folder, symlinks=os.name != "nt")
        python = str(folder / PYTHON)
        site = next(folder.rglob("site-packages"))
        sites = {each.folder.parent for each in self.base.values()}
        base_sites = [each for each in sys.path if Path(each) in sites]
        lines = [f"import site; site.addsitedir({each!a})" for each in base_sites]
        lines.append(f"import sys; sys.path.append({str(Path(coterie.__file__).parents[1])!a})")
        (site / "base.pth").write_text("\n".join(lines))

        versions = self.packages.indirect | self.packages.required
        limits = {name: f"=={versions[name]}" for name in pinned}
        # No release is below 0, so an installer cannot add these as dependencies.
        limits |= {n: f"=={self.base[n].version}" if n in self.base else "<0" for n in self.fixed}
        wanted = [n + limits.pop(n, "") for n in self.packages.required if n not in self.fixed]
        for name in self.base.keys() & {"coterie"}:
            wanted += [f"{each.name}{each.specifier}" for each in dependencies(self.base[name])]
        constraints = [name + limit for name, limit in limits.items()]
        Installer(folder, base_sites, os.environ, self._run).install(wanted, constraints)

        # Keras imports TensorFlow unless it is told otherwise.
        variables = os.environ | {"KERAS_BACKEND": "torch", "PYTHONPATH": ""}
        test = "import sys; [*map(__import__, sys.argv[1:])]"
        command = code_command(test, "coterie", *self.packages.imports)
        command[0] = python
        self._run(command, variables, folder)
        for package in self.base.values():
            for script in package.scripts:
                _forward(script.resolve(), folder / PYTHON)

    def _run(
        self, command: Sequence[str], variables: Mapping[str, str], folder: Path | None = None
    ) -> None:
        with tempfile.TemporaryFile() as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            process = start_process(command, True, (), False, cwd=folder, env=variables, **streams)
            try:
                self._wait(lambda: process.poll() is not None)
            finally:
                if process.poll() is None:
                    kill_group(process)
            if code := process.wait():
                log.seek(0)
                output = hide_secrets(log.read().decode(errors="replace"))
                raise InstallError(failure_reason(output) or describe_exit(code))

    def _wait(self, is_done: Callable[[], bool]) -> None:
        while not is_done():
            if self.is_cancelled():
                raise JobError("The job was stopped while its packages were being installed.")
            if time.monotonic() > self.deadline_s:
                raise TimeoutError(f"it took more than {BUILD_TIMEOUT_S / 60:.0f} minutes")
            time.sleep(POLL_S)


def _forward(script: Path, python: Path) -> None:
    """Add a command beside `python` that runs one of the base's console scripts with it."""
    command = python.with_name(script.name)
    if command.exists() or not script.is_file():
        return
    if script.suffix == ".exe":
        if b"__main__.py" in script.read_bytes():  # Python runs the archive in such a launcher.
            command.with_suffix(".cmd").write_text(f'@"%~dp0python.exe" "{script}" %*\n')
        return
    with script.open("rb") as file:
        first, second = file.readline(1024), file.readline(1024)
    if first.startswith(b"#!") and (b"python" in first or second.startswith(b"'''exec'")):
        command.write_text(f'#!/bin/sh\nexec {shlex.join(map(str, (python, script)))} "$@"\n')
        command.chmod(0o755)


def _trim(kept: Path) -> None:
    """Remove unfinished entries, and the least recently used ones beyond the size limit."""
    finished: dict[Path, CacheEntry[Path]] = {}
    for ready in kept.parent.glob(f"*/*/{READY}"):
        with suppress(OSError, ValueError):
            finished[ready] = (ready.stat().st_mtime, int(ready.read_text()), ready)
    used_bytes = sum(num_bytes for _, num_bytes, _ in finished.values())
    # An evicted entry is deleted below together with the unfinished ones, unless a job uses it.
    evict_oldest(list(finished.values()), finished.pop, used_bytes - MAX_CACHE_BYTES)
    entries = {file.with_suffix("") for file in kept.parent.glob("*.use")}
    for entry in entries - {kept, *(ready.parents[1] for ready in finished)}:
        with suppress(OSError), entry.with_suffix(".use").open("ab") as in_use:
            if lock(in_use.fileno()):
                for ready in entry.glob(f"*/{READY}"):
                    ready.unlink()
                shutil.rmtree(entry)
