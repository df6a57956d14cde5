"""Keeps an agent's first measurement short, because its real steps soon correct the estimate."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from coterie.cluster.transport.control.messages import Hello, ProbeSteps, StepProfile
from coterie.config.job import Job
from coterie.machine.limits.resources import cpu_quota_cores, granted_cores
from coterie.rounds.agents.profiling.remembered import StepRecords
from coterie.rounds.agents.profiling.speed import THOROUGH, Effort, probe_steps
from coterie.rounds.agents.runtime import effects
from coterie.training.learner import ModelLearner

BRIEF = Effort(max_probe_s=1.0, max_sample_s=0.2, max_step_s=0.5, recalls=True)
BRIEF_S = 0.05  # for each batch size


@dataclass
class StepProfiler:
    """Responds to an agent's probes. Later ones are thorough, since they delay no training."""

    job: Job
    hello: Hello
    has_probed: bool = False

    def __call__(
        self,
        learner: ModelLearner,
        probe: ProbeSteps,
        free_bytes: float,
        is_awaited: Callable[[], bool],
    ) -> effects.EffectGenerator[StepProfile]:
        job = self.job
        cores = granted_cores()
        # A job with baselines reports the measured speeds as results.
        is_brief = not (self.has_probed or job.baselines)
        self.has_probed |= probe.like_bytes is None
        # A CPU quota lets a short burst run at full speed.
        is_throttled = job.agents.speeds is not None or (cpu_quota_cores() or 1) % 1 > 0
        effort = BRIEF if is_brief else THOROUGH
        if is_brief and not is_throttled:
            effort = replace(effort, predicts=True)
            probe = probe.model_copy(update={"seconds": min(probe.seconds, BRIEF_S)})
        agent = self.hello.name, self.hello.device, self.hello.limit_bytes, cores
        scope = job.task, job.script, job.deterministic, job.agents.local, job.agents.speeds, agent
        records = StepRecords.of_user(repr(scope))
        return probe_steps(learner, probe, free_bytes, is_awaited, effort, records)
