"""Offers copies of the run to the machine that `backup_on` names, and logs what it has."""

from __future__ import annotations

import functools
import math
import shutil
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal

from coterie.cluster.offers.offer import RunOffer
from coterie.cluster.transport.control.sample_key import KEY_FILE
from coterie.cluster.transport.fetch import messages
from coterie.cluster.transport.fetch.broker import FetchBroker
from coterie.cluster.transport.fetch.endpoint import FetchError
from coterie.cluster.transport.fetch.files import BlockServer, block_hash, link_or_copy
from coterie.cluster.transport.fetch.messages import BackupListing, BackupReport, BackupStatus
from coterie.config.job import Job
from coterie.data.files.sources import DataSource
from coterie.data.samples.images import IMAGES, LABEL_TABLES, list_images
from coterie.data.samples.split_record import SPLIT_FILE
from coterie.errors import CheckpointError, CoterieError
from coterie.runs.checkpoints import checkpoint
from coterie.runs.checkpoints.manifest import META_FILE, read_meta
from coterie.runs.folder.backup_folder import CHECKPOINT, OUTGOING
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.runs.folder.liveness import mark_alive
from coterie.runs.folder.parent import KEPT_START, PARENT_FILE
from coterie.runs.folder.requests import send_request
from coterie.runs.log import events
from coterie.runs.log.event_text import format_duration

SILENCE_S = 30.0  # after which the backup machine counts as absent
POLL_S = 0.1


class BackupProvider:
    """Serves the run's files to the backup machine. Only `tick` and `finish` write to the log."""

    def __init__(self, job: Job, run_folder: Path, log: events.Log) -> None:
        self._offer = RunOffer.of(job)
        self._root = job.root
        self._folder = run_folder
        self._log = log
        self._name = str(self._offer.backup_on)
        self._blocks = BlockServer()
        self._phase: Literal["training", "ending", "ended"] = "training"
        self._logged_round = -math.inf
        self._report = self._copy = BackupReport()  # the newest one, and the last logged copy
        self._heard_s = self._copied_s = -math.inf
        self._began_s: float | None = None
        self._warning = ""
        self._has_requested_save = False

    def serve(self, broker: FetchBroker) -> None:
        """Start responding to the backup machine, if the job names one."""
        if self._offer.backup_on is None:
            return
        handlers: dict[str, Callable[[bytes], bytes]] = {
            messages.BACKUP_STATUS: lambda body: self._status(BackupReport.decode(body)).encode(),
            messages.DATA_LISTING: lambda body: self._list_data().encode(),
            messages.RUN_LISTING: lambda body: self._list_run().encode(),
            messages.BACKUP_BLOCKS: lambda body: self._blocks.respond(self._name, body),
        }
        for service, handler in handlers.items():
            broker.provide(service, functools.partial(self._respond, handler))

    def tick(self, logged_round: float = math.inf, is_ending: bool = False) -> None:
        """Log new backups and problems. Checkpoints after `logged_round` are not offered yet."""
        self._logged_round, now_s = logged_round, time.monotonic()
        self._began_s = self._began_s or now_s
        if is_ending and self._phase == "training":
            self._phase = "ending"
        self._log_copy()
        if self._is_present:
            problem = self._report.problem
            self._warn(problem and f"{self._name} could not copy the run: {problem}")
        elif now_s - self._began_s > SILENCE_S and self._phase == "training":
            remedy = f"Join with --name {self._name} on the machine that should keep the copy."
            self._warn(f"{self._name} is not connected. {remedy}")

    def finish(self) -> None:
        """Wait while the backup machine copies the last checkpoint, and warn if it does not."""
        self._phase = "ended"
        version = self._version()
        if version and self._is_present and self._report.version != version:
            text = f"Waiting for {self._name} to copy the last checkpoint."
            self._log(events.Backup(member=self._name, text=text))
        while version and self._is_present:
            mark_alive()
            time.sleep(POLL_S)
        self._log_copy()
        if version and self._copy.version != version:
            remedy = self._report.problem or f"Copy {self._folder} yourself."
            problem = f"{self._name} has not copied the last checkpoint."
            if self._heard_s == -math.inf:
                problem = f"No machine has joined with the name {self._name} to keep one."
            self._warn(f"{problem} {remedy}")
        shutil.rmtree(self._folder / OUTGOING, ignore_errors=True)

    @property
    def _is_present(self) -> bool:
        return not self._report.is_leaving and time.monotonic() - self._heard_s < SILENCE_S

    def _log_copy(self) -> None:
        report = self._report
        before = self._copy
        if report.version in ("", before.version):
            return
        self._copy, self._copied_s = report, time.monotonic()
        text = f"{self._name} has a copy of step {report.step:,}."
        if report.command != before.command:
            text += f" To resume there: {report.command}"
        elif report.step == before.step:
            return
        self._log(events.Backup(member=self._name, step=report.step, text=text))
        if report.missing and report.missing != before.missing:
            self._log(events.RunWarning(text=f"The copy on {self._name} lacks {report.missing}"))

    def _warn(self, text: str) -> None:
        if text and text != self._warning:
            state = "The run has no backup."
            if self._copy.version:
                age = format_duration(time.monotonic() - self._copied_s)
                state = f"The backup is at step {self._copy.step:,}, and was made {age} ago."
            self._log(events.RunWarning(text=f"{state} {text}"))
        self._warning = text

    def _respond(self, handler: Callable[[bytes], bytes], agent: str, body: bytes) -> bytes:
        if agent != self._name:
            raise FetchError(f"Only {self._name} may copy this run. Join with that --name.")
        self._heard_s = time.monotonic()
        try:
            return handler(body)
        except OSError as error:
            raise FetchError(f"The run cannot read {error.filename}: {error.strerror}.") from error

    def _status(self, report: BackupReport) -> BackupStatus:
        self._report = report
        phase = self._phase
        if not (self._has_requested_save or checkpoint.run_checkpoints(self._folder)):
            self._has_requested_save = True  # The first checkpoint may be ten minutes away.
            with suppress(CoterieError):
                send_request(self._folder, "save")
        with (self._folder / EVENTS_FILE).open("rb") as log:
            run_id = block_hash(log.readline())[:6]
        return BackupStatus(version=self._version(), run_id=run_id, phase=phase)

    def _run_files(self) -> dict[str, Path]:
        """Return the newest checkpoint whose samples are all logged, and the files beside it."""
        for folder in checkpoint.run_checkpoints(self._folder):
            with suppress(CheckpointError):
                meta: Any
                _, meta, names = read_meta(folder)
                if meta["round"] <= self._logged_round:
                    files = {f"{CHECKPOINT}/{name}": folder / name for name in (*names, META_FILE)}
                    if self._offer.shares_samples and (self._folder / KEY_FILE).exists():
                        files[KEY_FILE] = self._folder / KEY_FILE
                    weights = "best*.safetensors", KEPT_START.format("*")
                    for pattern in (*weights, SPLIT_FILE, PARENT_FILE):
                        files |= {path.name: path for path in self._folder.glob(pattern)}
                    return files
        return {}

    def _version(self, files: dict[str, Path] | None = None) -> str:
        with suppress(OSError):  # A newer checkpoint has just replaced this one.
            paths = sorted((files or self._run_files()).values())
            stamps = [(path, path.stat().st_mtime_ns) for path in paths]
            return block_hash(repr(stamps).encode())[:16] if stamps else ""
        return ""

    def _list_run(self) -> BackupListing:
        """List the files to back up. Hard links preserve them if the checkpoint is deleted."""
        files = self._run_files()
        outgoing = self._folder / OUTGOING
        version = self._version(files)
        shutil.rmtree(outgoing, ignore_errors=True)
        try:
            for name, path in files.items():
                link_or_copy(path, outgoing / name)
        except FileNotFoundError:
            return BackupListing(files={})
        outgoing.mkdir(exist_ok=True)
        shutil.copyfile(self._folder / EVENTS_FILE, outgoing / EVENTS_FILE)  # It may be compacted.
        paths = {name: outgoing / name for name in (*files, EVENTS_FILE)}
        self._blocks = BlockServer()
        return BackupListing(files=self._blocks.add(paths), version=version)

    def _list_data(self) -> BackupListing:
        files: dict[str, Path] = {}
        names: dict[str, list[str]] = {}
        for key, own in self._offer.backup_data.items():
            source = DataSource.of(own, self._root)
            if source.is_image_folder():
                files |= {f"{key}/{n}": path for n, path in _images_below(source.path).items()}
                continue
            found = source.files()
            for number, file in enumerate(found):
                own_name = "parts" if file.path.is_dir() else file.path.name
                # Files from several folders may have the same name.
                name = f"{key}/{f'{number}-' * (len(found) > 1)}{own_name}"
                for part in file.files():
                    files[(name / part.path.relative_to(file.path)).as_posix()] = part.path
                names.setdefault(key, []).append(f"{name}#{file.part}" if file.part else name)
        return BackupListing(files=self._blocks.add(files), data_names=names)


def _images_below(folder: Path) -> dict[str, Path]:
    paths = list_images(folder, (*IMAGES, *LABEL_TABLES))[0]
    return {f"images/{path.relative_to(folder).as_posix()}": path for path in paths}
