"""Logs to Weights & Biases, with the account of `wandb login` or with WANDB_MODE=offline."""

from __future__ import annotations

import os
import secrets
from collections.abc import Mapping, Sequence
from pathlib import Path

from coterie.monitor.trackers.base import Outcome, Row, TrackedRun, artifact_name

EXIT_CODES = {"finished": 0, "interrupted": 255, "failed": 1}
STEP = "global_step"  # W&B drops values whose own step goes back, as it does after a resume


class WandB:
    """A run in Weights & Biases."""

    def __init__(self, run: TrackedRun) -> None:
        import wandb

        self.run_id = run.known_id or os.environ.get("WANDB_RUN_ID") or secrets.token_hex(6)
        self._run = wandb.init(
            project=os.environ.get("WANDB_PROJECT") or run.project,
            name=os.environ.get("WANDB_NAME") or run.folder.name,
            id=self.run_id,
            resume="allow",
            config=run.settings,
            allow_val_change=True,
            # This process's output and code do not belong to the run.
            settings=wandb.Settings(console="off", disable_code=True),
        )
        self._run.define_metric("*", step_metric=STEP)

    def log(self, rows: Sequence[Row]) -> None:
        for row in rows:
            self._run.log({**row.values, STEP: row.step, "_timestamp": row.time_s})

    def finish(self, outcome: Outcome, weights: Mapping[str, Path]) -> None:
        import wandb

        if weights:
            artifact = wandb.Artifact(artifact_name(self.run_id), type="model")
            for name, path in weights.items():
                artifact.add_file(str(path), name=name)
            self._run.log_artifact(artifact)
        self._run.finish(EXIT_CODES[outcome])
