from __future__ import annotations

import pytest

from coterie.config.job import parse_job
from coterie.knowledge import KnowledgeExchange
from coterie.separate.agents.learner_slot import make_student
from coterie.separate.agents.transfer_settings import make_exchange_rules, make_transfer_methods
from coterie.training.job_setup import setup_for_task


@pytest.fixture
def learner():
    """Makes the exchange of a learner as a job does, after some steps of 200 each."""

    def make(name, environment, call, knowledge, steps=1, **settings):
        algorithm = {"call": call, "with": settings}
        task = {"kind": "reinforcement", "environment": environment, "algorithm": algorithm}
        fields = {"task": {"kind": "separate", "tasks": {name: task}}, "knowledge": knowledge}
        job = parse_job({"name": "x", "batch": 200, "until": {"steps": 99}, **fields}, "job")
        setup = setup_for_task(job, name, job.task.tasks[name], job.optimizer, "cpu")
        student, sharing = make_student(job, name, setup, job.knowledge), job.knowledge
        for _ in range(steps):
            student.step()
        methods = make_transfer_methods(sharing, ".")
        return KnowledgeExchange(student, methods, make_exchange_rules(sharing))

    return make
