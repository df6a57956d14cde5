"""The run folder in which a machine keeps the copy of another machine's run.

The log is replaced before the checkpoint. After a crash at any point, the folder is therefore like
that of a run that crashed itself, and it can be resumed.
"""

from __future__ import annotations

import itertools
import re
import shutil
from pathlib import Path

from coterie.config.job import Job, dump_job
from coterie.errors import CoterieError
from coterie.machine.console.shell_commands import shell_words
from coterie.machine.files.atomic_file import atomic_write, replace_file
from coterie.runs.checkpoints import checkpoint
from coterie.runs.folder.run_lock import exclusive_use

# No module can have these names, so they cannot hide the job's code.
INPUTS = "backup-inputs"
DATA = "backup-data"
MODELS = "backup-models"
BACKUP_MARK = ".backup"
INCOMING = ".backup-incoming"
OUTGOING = ".backup-outgoing"
CHECKPOINT = "checkpoint"
RUN_FILES = re.compile(
    r"events\.jsonl|samples\.key|split\.hashes|parent\.json|best[^/\\]*\.safetensors"
    rf"|start-\d+\.safetensors|{CHECKPOINT}/.+\.(json|safetensors)"
)
CODE_FILES = re.compile(r".*\.(py[cwdoz]?|pth|so|dll|dylib|pkl|pickle|pt|ckpt|joblib)", re.I)


class BackupFolder:
    """Holds one checkpoint of a run. A copy that has been resumed is never overwritten."""

    def __init__(self, runs: Path, name: str) -> None:
        names = itertools.chain([name], (f"{name}-{number}" for number in itertools.count(2)))
        folders = (runs.absolute() / each for each in names)
        self.path = next(f for f in folders if not f.exists() or (f / BACKUP_MARK).exists())
        self.inputs = self.path / INPUTS
        self.incoming = self.path / INCOMING
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        (self.path / BACKUP_MARK).touch()

    @property
    def is_resumed(self) -> bool:
        """Whether the folder has become a run of its own."""
        return not (self.path / BACKUP_MARK).exists()

    @property
    def resume_command(self) -> str:
        """The command that continues the run on this machine, from any working directory."""
        job_file = str(self.path / "job.yaml")
        return shell_words("coterie", "train", job_file, "--resume-from", self.path)

    def previous_files(self, name: str) -> list[Path]:
        """Return the files that an incoming file will replace."""
        if not name.startswith(f"{CHECKPOINT}/"):
            return [self.path / name]
        return [each / name.partition("/")[2] for each in checkpoint.run_checkpoints(self.path)]

    def commit(self, job: Job, names: list[str]) -> int:
        """Replace the copy with the named incoming files, and return the checkpoint's step."""
        for path in (self.incoming / CHECKPOINT).rglob("*"):  # An earlier attempt may leave files.
            if path.is_file() and path.relative_to(self.incoming).as_posix() not in names:
                path.unlink()
        saved, _ = checkpoint.load_resumable(self.incoming / CHECKPOINT, reads_files=False)
        with exclusive_use(self.path):
            if self.is_resumed:
                raise CoterieError(f"{self.path} has been resumed, so a new copy will be started.")
            with atomic_write(self.path / "job.yaml", is_durable=True) as partial:
                partial.write_text(dump_job(job), encoding="utf-8")
            for name in (each for each in names if not each.startswith(f"{CHECKPOINT}/")):
                replace_file(self.incoming / name, self.path / name)
                (self.incoming / name).unlink(missing_ok=True)  # It stays if both are one file.
            checkpoint.move_into(self.path, saved)
        return saved.step


def release_backup(run_folder: Path) -> None:
    """Turn a backup into an ordinary run folder, so that later backups cannot overwrite it."""
    (run_folder / BACKUP_MARK).unlink(missing_ok=True)
    shutil.rmtree(run_folder / INCOMING, ignore_errors=True)
