"""GRPO trains with the caller's own functions, and skips the prompts that no reward judges."""

import os
import signal
import threading
import time
from functools import partial

import psutil
import pytest

from coterie.config.job import load_job
from coterie.config.post_training import GrpoSpec
from coterie.errors import JobError
from coterie.launch.start.choose_trainer import check_launch
from coterie.llm.post_training.caller_functions import offering
from coterie.llm.post_training.user_functions import UserFunctions
from coterie.tasks.post_training import PostTrainingData
from tests.support.llm.chats import write
from tests.support.llm.post_training import GRPO, job_of, train
from tests.support.llm.post_training import root as root
from tests.support.llm.post_training import threads as threads
from tests.support.llm.split_training import events_of


def train_with(root, rewards, keys=(), **options):
    with offering(rewards) as (names, _):
        return train(root, {"grpo": {**GRPO, "rewards": names, **dict(keys)}}, **options)


@pytest.mark.slow
def test_a_prompt_without_a_reward_is_skipped_and_counted(root, threads):
    def odd(completion_ids, limit):
        return [ids[0] if n % 2 else None for ids, n in zip(completion_ids, limit, strict=True)]

    result = train_with(root, [odd, odd], {"reward_weights": [1.0, -0.5]}, until={"epochs": 1})
    steps = events_of(result, "responses")
    num_prompts = sum(each["skipped"] for each in steps) // GRPO["group_size"]
    assert (result.exit_code, num_prompts >= 3) == (0, True)
    warnings = " ".join(each["text"] for each in events_of(result, "warning"))
    assert f"Skipped {num_prompts} of 6 prompts" in warnings
    judged = next(each for each in steps if each["reward"])
    assert judged["rewards"] == dict.fromkeys(["reward_odd", "reward_odd_2"], 2 * judged["reward"])
    with pytest.raises(JobError, match="can neither run nor queue it"):
        check_launch(load_job(result.folder / "job.yaml"), None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("reward", "keys", "problem"),
    [
        (lambda limit: [None] * len(limit), {}, "None for all 6 prompts"),
        (lambda: time.sleep(600), {"call_timeout_s": 0.01}, "time limit in 3 steps in a row"),
    ],
)
def test_a_run_that_cannot_learn_stops(root, threads, reward, keys, problem):
    result = train_with(root, reward, keys)
    assert (result.exit_code, problem in result.summary["error"]) == (1, True)


def test_number_skips_symbolic_answers_unless_another_reward_may_judge_them(root, tmp_path):
    def load(answers, *others):
        write(tmp_path, *({"problem": f"{n}?", "solution": a} for n, a in enumerate(answers)))
        task = {"train": str(tmp_path / "chats.jsonl"), "validation": 0}
        job = job_of(root, task | {"grpo": {"rewards": ["number", *others]}})
        records = PostTrainingData.load(job.task, root).records
        return len(records.train), " ".join(records.notes)

    answers = [r"So $\boxed{7}$.", r"So $\boxed{2\sqrt{3}}$.", "8"]
    num, notes = load(answers)
    assert (num, "Skipped 1 of 3 prompts" in notes, "line 2" in notes) == (2, True, True)
    num, notes = load(answers, "regex:.*")
    assert (num, "does not judge 1 of 3 prompts" in notes) == (3, True)
    num, notes = load(["58,500", "-2,1", "0.25", "3, 5, 7"])  # as in MATH
    assert (num, "Skipped 2 of 4 prompts, whose answer is not clearly" in notes) == (2, True)
    with pytest.raises(JobError, match="needs answers that are single numbers"):
        load(answers[1:2])


class Search:
    def __call__(self, index: str, query: str, limit: int = 3) -> str:
        """Search the documents.

        Args:
            index: The name of the index.
            query: The words to find.
            limit: The number of results.
        """
        return index + query


def test_the_model_sees_only_the_free_arguments_of_a_tool():
    with offering("exact", partial(Search(), "books", limit=1)) as (rewards, tools):
        [schema] = UserFunctions(GrpoSpec(rewards=rewards, tools=tools), ".").tool_schemas()
    described = schema["function"]
    assert (described["name"], described["description"]) == ("Search", "Search the documents.")
    assert [*described["parameters"]["properties"]] == ["query"]


@pytest.mark.slow
@pytest.mark.processes
def test_the_caller_serves_a_restarted_coordinator_and_leaves_a_stuck_reward(root):
    steps = []

    def reward(completion_ids, trainer_state):
        assert threading.current_thread() is threading.main_thread()
        steps.append(trainer_state.global_step)
        if steps[-1] == 2 and steps.count(2) == 1:
            [coordinator] = (e for e in psutil.Process().children() if "split" in str(e.cmdline()))
            coordinator.kill()
            time.sleep(600)
        if steps[-1] == 3:
            os.kill(os.getpid(), signal.SIGINT)
            time.sleep(600)
        return [ids[0] for ids in completion_ids]

    result = train_with(root, reward, {"max_lag": 0}, until={"steps": 5})
    assert (result.exit_code, steps.count(2)) == (130, 2)
    assert (result.folder / "checkpoints" / "step-3").is_dir()


def test_a_bound_argument_of_a_tool_may_have_a_type_that_is_not_imported():
    def search(index: Index, query: str) -> str:  # noqa: F821
        """Search the documents.

        Args:
            query: The words to find.
        """

    with offering("exact", partial(search, None)) as (rewards, tools):
        [schema] = UserFunctions(GrpoSpec(rewards=rewards, tools=tools), ".").tool_schemas()
    assert [*schema["function"]["parameters"]["properties"]] == ["query"]
