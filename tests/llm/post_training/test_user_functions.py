"""Any callable can be a reward or a tool, and calls overlap and end in time."""

import asyncio
import importlib
import json
import signal
import sys
import threading
import time
from contextlib import closing, contextmanager, suppress
from functools import partial

import pytest

from coterie.config.post_training import GrpoSpec
from coterie.errors import JobError
from coterie.llm.objectives.grpo import advantages
from coterie.llm.post_training.built_in_rewards import built_in
from coterie.llm.post_training.caller_functions import offering
from coterie.llm.post_training.episodes import Episode
from coterie.llm.post_training.prompts import Prompt
from coterie.llm.post_training.user_calls import CallRunner
from coterie.llm.post_training.user_functions import Progress, UserFunctions
from coterie.llm.responses.events import ToolCall
from coterie.machine.processes.signals import Overdue
from coterie.monitor.curves import scalars

PROMPT = Prompt("line 1", (1,), "Q", {"level": 3}, answer="2")
EPISODES = [
    Episode(PROMPT, None, [n], messages=[{"content": text}], answer=text)
    for n, text in enumerate(["2", "three", "four"])
]
LONG_S = 60.0  # A call that waits so long has missed what the test expects.


@contextmanager
def functions_of(rewards, tools=(), root=".", **keys):
    with offering(rewards, tools) as (rewards, tools):
        settings = GrpoSpec(rewards=rewards, tools=tools, **keys)
        with closing(UserFunctions(settings, root)) as functions:
            yield functions


def scores_of(rewards, progress=None, **keys):
    with functions_of(rewards, **keys) as functions:
        return functions.score(EPISODES, progress)


def longer(completions, than):
    return [len(each) > than for each in completions]


class Constant:
    def __init__(self, value):
        self.value = value

    async def __call__(self, completions):
        return [self.value] * len(completions)


def test_callables_of_every_kind_are_weighted_and_recorded_separately():
    rewards = [partial(longer, than=4), Constant(2), Constant(None), lambda level: level, "number"]
    scores = scores_of(rewards, reward_weights=[10.0, 0.5, 7.0, 0.0, -1.0])
    assert scores.totals == [0, 11, 1]
    means = {"longer": 1 / 3, "Constant": 2, "lambda": 3, "number": 1 / 3}
    assert scores.metrics == {"reward": 4} | {f"reward_{k}": v for k, v in means.items()}
    event = {"kind": "responses", "reward": 4, "rewards": scores.details}
    assert scalars(event) == {f"train/{name}": value for name, value in scores.metrics.items()}
    with pytest.raises(ValueError, match="one weight for each reward"):
        GrpoSpec(rewards=["exact"], reward_weights=[1.0, 2.0])


def test_a_response_without_a_reward_is_left_out_of_its_group():
    scores = scores_of(lambda completions: [1.0, None, 3.0])
    assert scores.metrics == {"reward": 2, "skipped": 1 / 3}
    settings = GrpoSpec(rewards=["exact"], scale_rewards=True)
    assert advantages(scores.totals, settings) == pytest.approx([-0.707, 0, 0.707], abs=1e-3)
    assert advantages([None, 5.0], settings) == advantages([None, None], settings) == [0, 0]
    assert built_in("number", None)("2", r"\boxed{\sqrt{2}}") is None


def test_a_reward_gets_the_state_and_the_loggers_of_trl():
    def reward(completion_ids, trainer_state, log_metric, log_extra):
        log_extra("ids", completion_ids)
        for name, value in ("size", 1), ("size", 2), ("reward", 9):
            log_metric(name, value)
        return [trainer_state.global_step / trainer_state.max_steps + trainer_state.epoch] * 3

    scores = scores_of(reward, Progress(num_steps=5, max_steps=20, steps_per_epoch=10))
    assert scores.metrics == {"reward": 0.75, "size": 1.5, "reward_2": 9}


def test_a_function_of_the_caller_is_missing_after_its_call():
    with offering(lambda completions: []) as (rewards, _):
        settings = GrpoSpec(rewards=rewards)
    with pytest.raises(JobError, match="`lambda` existed only in the Python program"):
        UserFunctions(settings, ".")
    with pytest.raises(JobError, match="neither a function nor"), offering([[0.5]]):
        pass


def test_a_package_that_only_the_caller_finds_runs_there(tmp_path, monkeypatch):
    (package := tmp_path / "own_package").mkdir()
    (package / "__init__.py").write_text("def f(): pass")
    monkeypatch.syspath_prepend(tmp_path)
    reward = importlib.import_module("own_package").f
    for folder, name in (package, "this.process:f"), (tmp_path, "own_package:f"):
        monkeypatch.chdir(folder)
        with offering(reward) as (names, _):
            assert names == [name]
    del sys.modules["own_package"]


def test_the_caller_reads_an_edited_file_again(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    for value in 1, 20:
        (tmp_path / "edited_reward.py").write_text(f"f = lambda: [{value}] * 3")
        assert scores_of(["edited_reward.py:f", Constant(0)], root=tmp_path).mean == value
    del sys.modules["edited_reward"], sys.modules["edited_reward_0"]


def test_the_asynchronous_tools_of_all_responses_overlap_even_in_a_notebook():
    barrier = asyncio.Barrier(3)

    async def meet(name, suffix):
        await asyncio.wait_for(barrier.wait(), LONG_S)
        return name + suffix

    async def cell():  # A notebook runs its cells in an event loop.
        with functions_of("exact", partial(meet, suffix="!")) as functions:
            return functions.call_tools([Episode(PROMPT, None, calls=each) for each in calls])

    a, b, c = (ToolCall("meet", json.dumps({"name": name})) for name in "abc")
    calls = [a, b], [c, ToolCall("meet", '{"name": "d", "suffix": "?"}')]
    (first, (third, refused)), warnings = asyncio.run(cell())
    assert (first, third, warnings) == (["a!", "b!"], "c!", [])
    assert "suffix" in json.loads(refused)["error"]


def test_other_functions_overlap_only_on_request():
    assert CallRunner().run([threading.current_thread])[0].value is threading.main_thread()
    meet = partial(threading.Barrier(3).wait, LONG_S)
    assert sorted(each.value for each in CallRunner(num_threads=3).run([meet] * 3)) == [0, 1, 2]


def stubborn():
    with suppress(BaseException):
        time.sleep(LONG_S)
    while True:
        pass


@pytest.mark.parametrize("kind", ["main thread", "asynchronous", "thread"])
def test_a_late_reward_skips_its_responses(kind):
    released = threading.Event()
    reward = {
        "main thread": stubborn,
        "asynchronous": lambda: asyncio.sleep(LONG_S),
        "thread": lambda: released.wait(LONG_S),
    }[kind]
    threads = 2 if kind == "thread" else 1
    scores = scores_of([reward, Constant(1)], call_timeout_s=0.01, call_threads=threads)
    released.set()
    assert (scores.totals, scores.mean) == ([None] * 3, None)
    assert scores.late[0] in ("stubborn", "lambda")


@pytest.mark.skipif(not hasattr(signal, "SIGALRM"), reason="Windows has no alarms.")
def test_a_late_tool_gives_an_error_although_it_resets_the_alarm():
    def wait():
        signal.signal(signal.SIGALRM, signal.getsignal(signal.SIGALRM))  # as math-verify does
        time.sleep(LONG_S)

    with functions_of("exact", wait, call_timeout_s=0.01) as functions:
        episode = Episode(PROMPT, None, calls=[ToolCall("wait", "{}")])
        [[result]], [warning] = functions.call_tools([episode])
    assert json.loads(result)["error"] == warning
    assert warning == "The tool wait exceeded the time limit of 0.01 s."


@pytest.mark.parametrize("wait", [time.sleep, asyncio.sleep])
def test_a_call_ends_when_nobody_needs_its_result(wait):
    abandoned = threading.Event()
    [outcome] = CallRunner(abandoned=abandoned).run([lambda: abandoned.set() or wait(LONG_S)])
    assert isinstance(outcome.error, Overdue)
