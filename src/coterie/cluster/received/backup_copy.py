"""Copies a run, its data and its pretrained models into a folder from which it can be resumed."""

from __future__ import annotations

import functools
import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from coterie.cluster.received.models import ModelReceiver
from coterie.cluster.transport.fetch import messages
from coterie.cluster.transport.fetch.client import FetchClient
from coterie.cluster.transport.fetch.download import Download
from coterie.cluster.transport.fetch.files import block_hash, link_or_copy
from coterie.cluster.transport.fetch.messages import BackupListing, BackupReport
from coterie.config.data_names import DataNames, split_part
from coterie.config.data_paths import data_paths
from coterie.config.job import Job
from coterie.config.language_model import LanguageModelSpec
from coterie.config.user_code import read_sources, write_sources
from coterie.data.files.sources import DataSource
from coterie.data.pretrained.model_files import SENDABLE_FILES, names_own_code
from coterie.data.pretrained.received_models import write_origin
from coterie.errors import JobError
from coterie.runs.folder.backup_folder import (
    CODE_FILES,
    DATA,
    INPUTS,
    MODELS,
    RUN_FILES,
    BackupFolder,
)
from coterie.runs.folder.backup_job import portable_job

DISK_REMEDY = "Free some space, or join with --runs on another disk."


@dataclass(frozen=True)
class AcceptedJob:
    """A job that has passed this machine's checks of code. No other job is ever stored."""

    job: Job
    shipped_code: Mapping[str, str]  # empty unless this machine accepts code


class BackupCopy:
    """Downloads a run's newest checkpoint, data and models into a backup folder."""

    def __init__(
        self,
        client: FetchClient,
        models: ModelReceiver,
        accepted: AcceptedJob,
        folder: BackupFolder,
    ) -> None:
        self._client = client
        self._models = models
        self.folder = folder
        self._job = accepted.job
        self._code = accepted.shipped_code
        self._request_block = functools.partial(client.request, messages.BACKUP_BLOCKS)
        self._kept_models: set[tuple[Path, Path]] = set()

    def update(self) -> BackupReport | None:
        """Copy the run's newest checkpoint, or return None if it has none to offer."""
        (job, missing), folder = self.inputs, self.folder
        for request, source in self._models.received().items():
            self._keep_model(request.name, request.revision, source)
        listing = self._listing(messages.RUN_LISTING)
        if not listing.version:
            return None
        _refuse([name for name in listing.files if not RUN_FILES.fullmatch(name)])
        Download(
            *(self._request_block, folder.incoming, "the backup", DISK_REMEDY),
            similar_files=folder.previous_files,
            shows_progress=False,
        ).run(listing.files)
        step = folder.commit(job, list(listing.files))
        command = folder.resume_command
        return BackupReport(version=listing.version, step=step, command=command, missing=missing)

    @functools.cached_property
    def inputs(self) -> tuple[Job, str]:
        """Copy what does not change during a run. Return the new job, and what it still lacks."""
        job = self._job
        inputs = self.folder.inputs
        inputs.mkdir(exist_ok=True)
        if self._code:
            write_sources(self._code, inputs)
        model = self._copy_base_model() | self._copy_adapter()
        data = self._copy_data()
        needs_own_files = read_sources(job) or None in model.values() or not data
        root = Path(job.root) if needs_own_files and not self._code else inputs

        def relative(path: Path) -> str:
            return (path.relative_to(root) if path.is_relative_to(root) else path).as_posix()

        paths: dict[str, DataNames] = {key: relative(path) for key, path in model.items() if path}
        for key, own in data.items():
            paths[key] = relative(own[0]) if len(own) == 1 else [*map(relative, own)]
        moved = portable_job(job, INPUTS if root == inputs else str(root), paths)
        return moved, _describe_missing(moved, root, has_model=None not in model.values())

    def _copy_base_model(self) -> dict[str, Path | None]:
        if (base := self._job.base_model) is None:
            return {}
        if os.path.isdir(own := Path(self._job.root, os.path.expanduser(base.name))):
            return {base.key: own}
        source = self._models.find(base.name, base.revision, with_weights=True)
        if source is None or (base.may_run_code and names_own_code(source)):
            return {base.key: None}
        return {base.key: self._keep_model(base.name, base.revision, source)}

    def _copy_adapter(self) -> dict[str, Path | None]:
        task = self._job.task
        if not isinstance(task, LanguageModelSpec) or task.adapter is None:
            return {}
        source = self._models.find(task.adapter, task.adapter_revision, with_weights=True)
        return {"adapter": source and self._keep_model(task.adapter, task.adapter_revision, source)}

    def _keep_model(self, name: str, revision: str | None, source: Path) -> Path:
        """Link a model into the backup, so that clearing a cache does not remove it."""
        folder = self.folder.inputs / MODELS / block_hash(f"{name}@{revision}".encode())[:12]
        if (source, folder) not in self._kept_models:
            for path in source.rglob("*"):
                if SENDABLE_FILES.fullmatch(file := path.relative_to(source).as_posix()):
                    link_or_copy(path, folder / file)
            write_origin(folder, name, revision)
            self._kept_models.add((source, folder))
        return folder

    def _copy_data(self) -> dict[str, list[Path]]:
        if not (self._job.share_data and (keys := data_paths(self._job))):
            return {}
        listing = self._listing(messages.DATA_LISTING)
        folder = self.folder.inputs / DATA
        files = listing.files
        names = [n for own in listing.data_names.values() for n in own]
        sent = {
            *files,
            *(parent.as_posix() for name in files for parent in Path(name).parents[:-2]),
        }
        _refuse([n for n in names if ".." in Path(n).parts or not {n, split_part(n)[0]} & sent])
        _refuse([n for n in files if CODE_FILES.fullmatch(n) or n.partition("/")[0] not in keys])
        Download(self._request_block, folder, "the data for the backup", DISK_REMEDY).run(files)
        for path in folder.rglob("*"):  # The owner may have removed images before a resume.
            if path.is_file() and path.relative_to(folder).as_posix() not in files:
                path.unlink()
        return {k: [folder / n for n in listing.data_names.get(k) or [f"{k}/images"]] for k in keys}

    def _listing(self, service: str) -> BackupListing:
        return BackupListing.decode(self._client.request(service, b"").result())


def _describe_missing(job: Job, root: Path, has_model: bool) -> str:
    paths = [DataSource.of(name, root) for names in data_paths(job).values() for name in names]
    if absent := [str(path) for path in paths if not path.exists()]:
        return f"the data. Start the run with --share-data, or copy it to {', '.join(absent)}."
    if not has_model:
        return "the pretrained model. That machine will need the Hub or the model's folder."
    if job.share_data and not paths:
        return f"any data files that the job's code reads. Copy them to {root} yourself."
    return ""


def _refuse(names: list[str]) -> None:
    if names:
        raise JobError(
            f"The run sent {names[0]!r:.80}, which does not belong in a backup. Install the same "
            "version of Coterie on both machines."
        )
