"""The files that another machine needs to open a trained model, as a minimal folder."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import yaml

from coterie.cluster.transport.fetch.files import link_or_copy
from coterie.cluster.workers.transfer import Files
from coterie.machine.files.byte_ranges import ByteRange, LocalFile, read_ranges
from coterie.runs.checkpoints.best_weights import best_file
from coterie.runs.checkpoints.safetensors_header import Header
from coterie.runs.signature import SIGNATURE_EVENT
from coterie.serving.loading.source import Source
from coterie.serving.models.model import ServedModel

EVENTS_FILE = "events.jsonl"


def run_files(source: Source, step: str) -> tuple[str, Files]:
    """Return the version of a run's weights, and the files with its weights and its signature."""
    source.check_delivered()
    weights = source.weights(step)
    signature = source.signature()
    event = {} if signature is None else signature.model_dump(mode="json")
    events = json.dumps({"kind": SIGNATURE_EVENT, "task": source.task, **event}) if event else ""
    if weights.shards:
        ranges = Header.open(weights.paths).ranges()
    else:
        ranges = [ByteRange.of(LocalFile.open(weights.path))]
    files = {EVENTS_FILE: [ByteRange.of(events.encode())], best_file(source.task): ranges}
    return weights.version, files


@dataclass(frozen=True)
class ModelFiles:
    """The weights and the model signature of a run. The receiver already has the job."""

    version: str
    learner: str  # set for one of several separate tasks
    files: Mapping[str, bytes | Path]

    @classmethod
    def read(cls, source: Source, step: str) -> ModelFiles:
        """Read the current files of a run into memory, for Ray's object store."""
        version, files = run_files(source, step)
        return cls(version, source.learner, {name: read_ranges(files[name]) for name in files})

    def write(self, folder: Path) -> str:
        """Put the files into a run folder, and return the source to open."""
        for name, content in self.files.items():
            # A job file or a module would bypass the check of the code that this machine runs.
            if name == EVENTS_FILE or name.endswith(".safetensors"):
                if isinstance(content, Path):
                    link_or_copy(content, folder / Path(name).name)
                else:
                    (folder / Path(name).name).write_bytes(content)
        return f"{folder}/{self.learner}" if self.learner else str(folder)


def open_sent(
    job: Mapping[str, Any], name: str, files: ModelFiles, parent: str | None = None, **options: Any
) -> ServedModel:
    """Open a received run in a temporary folder below `parent`. `options` go to `open_model`."""
    from coterie.serving.loading.open import open_model  # A front server has no torch.

    # Windows cannot delete weights that the model has mapped into memory.
    with tempfile.TemporaryDirectory(
        prefix="coterie-", dir=parent, ignore_cleanup_errors=True
    ) as folder:
        # Code is imported from next to `runs`, so that must be a private folder.
        run = Path(folder, "runs", "sent")
        run.mkdir(parents=True)
        (run / "job.yaml").write_text(yaml.safe_dump(job), encoding="utf-8")
        opened = open_model(files.write(run), **options)
    return replace(opened, name=name, version=files.version)
