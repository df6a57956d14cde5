"""The result that `coterie.train`, `coterie.finetune` and `coterie.federate` return."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from coterie.machine.console.shell_commands import shell_words
from coterie.runs.checkpoints import checkpoint
from coterie.runs.checkpoints.manifest import read_meta, shard_files
from coterie.runs.folder.find_run import find_run
from coterie.runs.folder.run_argument import Run, name_of_argument
from coterie.runs.folder.run_folder import resumes_without_checkpoint

if TYPE_CHECKING:
    from matplotlib.figure import Figure
    from torch import Tensor


@dataclass(frozen=True)
class RunResult:
    """The result of `coterie.train`, `coterie.finetune` or `coterie.federate`.

    Attributes:
        folder: The run folder. Every function that takes it also takes the result itself.
        exit_code: 0 if the run finished, 1 if it failed, and 130 if it was interrupted.
        summary: The fields of the run's `summary` event, with the last evaluation in `metrics`.
            The scores of the weights that `coterie.load` returns are in `best`. If the run failed,
            the key `error` has the message, and the other keys may be missing.
    """

    folder: Path
    exit_code: int
    summary: Mapping[str, Any]

    @property
    def resume_command(self) -> str:
        """The shell command that resumes the run, or "" if it cannot be resumed."""
        if not self._can_resume:
            return ""
        job_file = self.folder / "job.yaml"
        return shell_words("coterie", "train", job_file, "--resume-from", self.folder)

    @property
    def resume_argument(self) -> str:
        """The `resume=` argument that resumes the run, or "" if it cannot be resumed."""
        return f"resume={str(self.folder)!r}" if self._can_resume else ""

    @property
    def _can_resume(self) -> bool:
        has_checkpoint = checkpoint.newest_checkpoint(self.folder) is not None
        return has_checkpoint or resumes_without_checkpoint(self.folder)

    def weights(self) -> dict[str, Tensor]:
        """Load the weights of the newest checkpoint of a run with one model.

        Returns:
            A state dict on the CPU, for `model.load_state_dict`. For the best weights, or for those
                of a separate task, use `coterie.load`. Also use it for a split model, whose tied
                weights appear here under only one of their names.

        Raises:
            CheckpointError: If the run has no checkpoint, or the newest one is damaged.
        """
        from safetensors.torch import load, load_file  # following a run needs no torch

        from coterie.training.snapshot import MODEL_FILE

        saved = checkpoint.load(self.folder)
        if shards := shard_files(read_meta(saved.folder)[2]):
            return {n: v for file in shards for n, v in load_file(saved.folder / file).items()}
        return load(saved.files[MODEL_FILE])

    def plot(
        self,
        *others: Run,
        metrics: str | Sequence[str] = (),
        out: str | Path | None = None,
    ) -> Figure:
        """Plot the learning curves of this run, and optionally of others for comparison.

        Args:
            *others: Other runs, as results, folders, or names of runs beside this one.
            metrics: The names of the curves to plot. If it is empty, the default curves are
                plotted.
            out: A file to which the curves are also written.

        Returns:
            A Matplotlib figure.

        Raises:
            JobError: If a run or a metric does not exist.
        """
        from coterie.monitor.plots import comparison, files

        named = (name_of_argument(run, "others", may_have_failed=True) for run in (self, *others))
        runs = comparison.read_runs([find_run(name, self.folder.parent) for name in named])
        wanted = [metrics] if isinstance(metrics, str) else metrics
        if out is not None:
            files.write_curves(runs, wanted, Path(out))
        return files.figure_of(runs, wanted)
