"""Makes the learner that suits a separate task."""

from __future__ import annotations

from coterie.agents.separate.acting.networks import NetworkStudent, OffPolicyStudent
from coterie.agents.separate.acting.student import ActingStudent
from coterie.agents.separate.acting.tables import TabularStudent
from coterie.agents.separate.task_learner import StudentSettings, TaskStudent
from coterie.config.job import Job
from coterie.config.knowledge import KnowledgeSettings
from coterie.config.task_specs import SeparateSpec
from coterie.tasks.multi_agent import IPPO
from coterie.tasks.reinforcement import PPO
from coterie.tasks.reinforcement.base import ReinforcementTask
from coterie.tasks.reinforcement.replay_task import ReplayTask
from coterie.tasks.reinforcement.table_task import QLearning
from coterie.training.learner import LearnerSetup


def make_student(
    job: Job, name: str, setup: LearnerSetup, sharing: KnowledgeSettings | None
) -> TaskStudent:
    """An untrained learner of a job, ready for the tests that `sharing` asks for."""
    assert isinstance(job.task, SeparateSpec)
    task = job.task.students[name]
    held_out = sharing.held_out if sharing and sharing.acceptance == "held-out" else 0.0
    num_recent = sharing.every_steps * job.batch if sharing else 0
    test_steps = sharing.test_steps if sharing else 0
    settings = StudentSettings(
        name,
        task,
        job.batch,
        job.seed,
        held_out,
        tuple(job.task.tasks[task].classes or ()),
        plays_tests=bool(held_out or (sharing and "policies" in sharing.transfer_methods)),
        num_recent=num_recent,
        test_steps=num_recent // 2 if test_steps == "auto" else test_steps,
    )
    return _student_class(setup.task)(setup, settings)


def _student_class(task: object) -> type[TaskStudent]:
    match task:
        case QLearning():
            return TabularStudent
        case ReplayTask():
            return OffPolicyStudent
        case PPO(is_recurrent=False) if not isinstance(task, IPPO):
            return NetworkStudent
        case ReinforcementTask():
            return ActingStudent
    return TaskStudent
