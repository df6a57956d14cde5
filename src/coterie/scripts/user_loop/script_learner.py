"""The learner whose gradients a script computes."""

from __future__ import annotations

from coterie.cluster.transport.control.messages import TaskReady
from coterie.cluster.transport.control.script_barriers import ScriptBarriers
from coterie.training.learner import ModelLearner


class ScriptLearner(ModelLearner):
    """Tells the script's barriers to every coordinator, including a restarted one."""

    barriers: ScriptBarriers | None = None
    local_obstacle = ""

    def ready(self) -> TaskReady:
        stated = {"barriers": self.barriers, "local_obstacle": self.local_obstacle}
        return super().ready().model_copy(update=stated)
