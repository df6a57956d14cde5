"""Copies in subprocesses are independent, and are replaced when they crash or hang."""

import sys
from contextlib import closing
from functools import partial

import numpy as np
import pytest

from coterie import PPO
from coterie.errors import JobError
from coterie.tasks.environments import make_environments
from tests.support.odd_worlds import Global

pytestmark = [pytest.mark.processes, pytest.mark.slow]
BOTH = np.arange(2)


@pytest.mark.parametrize(
    ("fault", "cause"),
    [
        ("crash", "ended with code 200"),
        ("raise", "IndexError"),
        ("hang", "did not respond within 3 s"),
    ],
)
def test_a_failed_copy_is_named_and_replaced_alone(fault, cause):
    task = PPO(partial(Global, fault), subprocesses=True)
    with closing(make_environments(task.environment_source, 2, seed=0)) as copies:
        copies.reset(BOTH)
        assert copies.step(BOTH, np.array([1, 0])).lost == (0,)
        copies.reset(BOTH[:1])
        assert copies.step(BOTH, np.zeros(2)).rewards.tolist() == [1, 2]
    [text] = task.remarks(None)
    assert "A copy of Global was restarted" in text
    assert cause in text


def test_libsumo_gets_subprocesses_which_are_reused(monkeypatch):
    monkeypatch.setitem(sys.modules, "libsumo", None)  # This removes the stand-in after the test.
    del sys.modules["libsumo"]
    source = PPO(lambda: Global(library="libsumo")).environment_source
    for _ in range(2):
        with closing(make_environments(source, 2, seed=0)) as copies:
            copies.reset(BOTH)
            assert copies.step(BOTH, BOTH).rewards.tolist() == [1, 1]
    processes = [worker.process for worker in source.options.idle]
    source.options.idle.clear()
    del copies
    assert [each.poll() for each in processes] == [0, 0]


def test_episodes_resume_in_a_subprocess():
    sources = (PPO("Pendulum-v1", subprocesses=each).environment_source for each in (False, True))
    here, there = (make_environments(source, 1, seed=0) for source in sources)
    which, action = BOTH[:1], np.float32([[0.3]])
    for first, second in ((here, there), (there, here)):
        first.reset(which)
        first.reset(which)
        first.step(which, action)
        second.restore(first.state())
        assert np.array_equal(first.step(which, action)[0], second.step(which, action)[0])


def test_a_subprocess_explains_an_invalid_environment():
    with pytest.raises(JobError, match="not a Gymnasium environment"):
        PPO(dict, subprocesses=True).build()
