"""The shortcuts for job keys that the training commands and `coterie.finetune` share."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from coterie.errors import JobError

if TYPE_CHECKING:
    from coterie.config.job import Job


@dataclass(frozen=True)
class RunSettings:
    """Common job keys. One that is given overrides the job file."""

    invite: bool | None = None  # With None, a resumed run invites if it has done so before.
    share_data: bool | None = None
    keep_samples: bool = False
    backup_on: str | None = None
    encrypt: bool = True
    epochs: float | None = None
    agents: int | None = None
    speeds: Sequence[float] | None = None
    memory: str | None = None
    strategy: str | None = None
    exact: bool = False
    name: str | None = None
    seed: int | None = None
    steps: int | None = None
    batch: int | None = None
    lr: float | None = None
    listen: str = ""

    def overrides(self) -> list[str]:
        """Return the given settings as `key=value` overrides.

        >>> RunSettings(share_data=False, backup_on="laptop", encrypt=False).overrides()
        ['share_data=false', 'backup_on=laptop', 'encrypt=false']
        """
        from coterie.config.yaml_io import write_inline

        if self.lr is not None and not 0 < self.lr < float("inf"):
            raise JobError(f"--lr is {self.lr:g}. Use a positive number, such as 0.0002.")
        speeds = None if self.speeds is None else [*map(float, self.speeds)]
        agents = len(speeds) if speeds is not None and self.agents is None else self.agents
        keys = {
            "share_data": self.share_data,
            "keep_samples": self.keep_samples or None,
            "backup_on": self.backup_on,
            "encrypt": None if self.encrypt else False,
            "until.epochs": self.epochs,
            "agents.speeds": speeds,
            # A job without local agents is invalid until remote agents are added.
            "agents.local": None if (self.invite or self.listen) and self.agents == 0 else agents,
            "agents.memory": self.memory,
            "strategy": self.strategy,
            "exact": self.exact or None,
            "name": self.name,
            "seed": self.seed,
            "until.steps": self.steps,
            "batch": self.batch,
            "optimizer.with.lr": self.lr,
            "listen": self.listen or None,
        }
        return [f"{key}={write_inline(value)}" for key, value in keys.items() if value is not None]

    def with_invitation(self, job: Job, overrides: Sequence[str] | None) -> Job:
        """Return the job, opened to other machines if `invite` or `listen` is set."""
        from coterie.launch.jobs.open_job import inviting_job, without_invitation

        if job.agents.invited and self.invite is False:
            job = without_invitation(job)
        elif job.agents.invited:  # A copy of a run's job file must not invite by itself.
            job = job.model_copy(update={"agents": job.agents.model_copy(update={"invited": None})})
        if not (self.invite or self.listen):
            return job
        overrides = [*self.overrides(), *(overrides or ())]
        return inviting_job(job, overrides, self.agents != 0, offers_files=bool(self.invite))

    def with_earlier_invitation(
        self, job: Job, resumed: Path | None, overrides: Sequence[str] | None
    ) -> Job:
        """Return the job with the invitation of the run that it resumes, if that had one."""
        from coterie.launch.jobs.open_job import inviting_again
        from coterie.runs.folder.job_runs import job_of_run

        before = job_of_run(resumed) if resumed else None
        if before is None or not before.agents.invited:
            return job
        if self.invite is False or job.engine.kind != "local":
            return job
        overrides = [*self.overrides(), *(overrides or ())]
        return inviting_again(job, before, overrides, self.agents != 0)
