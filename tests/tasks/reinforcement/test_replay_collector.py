"""How much is learned after how many steps."""

from __future__ import annotations

import coterie


def test_learning_begins_after_the_warmup_and_keeps_its_pace() -> None:
    task = coterie.DQN("CartPole-v1", num_environments=4, learning_starts=20, updates_per_step=0.3)
    collector = task.collector(task.build())
    numbers = [len(list(collector.collect(num))) for num in (19, 1, 10, 10, 13)]
    assert numbers == [0, 0, 3, 3, 4]  # 0.3 of 1, 11, 21 and 34 steps, whole ones
    assert len(collector.state()["replay"]["priorities"]) == 53


def test_another_learners_state_brings_its_steps_but_not_its_episodes() -> None:
    task = coterie.DQN("CartPole-v1", num_environments=2, learning_starts=4)
    first, second = (task.collector(task.build()) for _ in range(2))
    list(first.collect(10))
    second.restore(first.state())
    second.restart()
    state = second.state()
    assert (len(state["replay"]["priorities"]), state["num_steps"]) == (10, 10)
    assert "episodes" not in state


def test_episodes_begin_anew_in_another_number_of_environments() -> None:
    state = None
    for number in (2, 5):
        task = coterie.PPO("CartPole-v1", num_environments=number)
        collector = task.collector(task.build())
        collector.restore(state or {})
        assert sum(batch.size for batch in collector.collect(40)) == 40 * task.n_epochs
        state = collector.state()
        assert len(state["observations"]) == number
