"""The result that `coterie.train` and `coterie.federate` return."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from coterie.runs import checkpoint
from coterie.runs.find_run import find_run

if TYPE_CHECKING:
    from matplotlib.figure import Figure
    from torch import Tensor


@dataclass(frozen=True)
class RunResult:
    """The result of a run: its folder, the exit code of its command, and its summary."""

    folder: Path
    exit_code: int  # 0 done, 1 failed, 130 interrupted
    summary: Mapping[str, Any]

    @property
    def resume_command(self) -> str:
        """The command by which the run goes on; empty before its first checkpoint."""
        if checkpoint.newest_checkpoint(self.folder) is None:
            return ""
        job_file, folder = (shlex.quote(str(p)) for p in (self.folder / "job.yaml", self.folder))
        return f"coterie train {job_file} --resume-from {folder}"

    @property
    def resume_argument(self) -> str:
        """With which `coterie.train` goes on; empty before its first checkpoint."""
        has_checkpoint = checkpoint.newest_checkpoint(self.folder) is not None
        return f"resume={str(self.folder)!r}" if has_checkpoint else ""

    def weights(self) -> dict[str, Tensor]:
        """The newest checkpoint's weights by name, as `load_state_dict` takes them."""
        from safetensors.torch import load  # a process that only follows a run needs no torch

        from coterie.training.snapshot import MODEL_FILE

        return load(checkpoint.load(self.folder).files[MODEL_FILE])

    def plot(
        self,
        *others: RunResult | str | Path,
        metrics: str | Sequence[str] = (),
        out: str | Path | None = None,
    ) -> Figure:
        """The curves of this run and others as a figure; `out` is a file to write them to."""
        from coterie.monitor.plots import comparison, files

        named = (str(run.folder if isinstance(run, RunResult) else run) for run in (self, *others))
        runs = comparison.read_runs([find_run(name, self.folder.parent) for name in named])
        wanted = [metrics] if isinstance(metrics, str) else metrics
        if out is not None:
            files.write_curves(runs, wanted, Path(out))
        return files.figure_of(runs, wanted)
