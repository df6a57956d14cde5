"""Who learns, generates and teaches, and which prompts each generator takes."""

from dataclasses import replace

import pytest

from coterie.model_split import Training
from coterie.split.planning.deal_prompts import OpenPrompt, Outlook, Worker
from coterie.split.planning.plan import NotEnoughMemory, plan_split
from coterie.split.planning.role_reasons import describe_roles, explain_roles
from coterie.split.planning.roles import OnlineWork, plan_roles
from tests.support.split_plans import MODEL, machines

SMALL = replace(MODEL, blocks=MODEL.blocks[:2])
GRPO = OnlineWork(SMALL, Training(700, 64, 32), 4, 8, 40, 16, max_lag=4)
TAUGHT = replace(GRPO, teacher=MODEL)


@pytest.mark.parametrize(
    ("work", "cluster", "expected"),
    [
        (GRPO, machines(8), "m0 learns; m0 generates"),
        (GRPO, machines(8, 8, 8, speeds=(1, 4, 2)), "m1 learns; m0, m1, m2 generate"),
        (GRPO, machines(8, 0.6), "m0 learns; m0 generates"),
        (GRPO, machines(1.3, 1.3), "m0 learns; m1 generates"),
        (TAUGHT, machines(16), "m0 learns; m0 generates; m0 teaches"),
        (TAUGHT, machines(3, 16, speeds=(4, 9)), "m0 learns; m0, m1 generate; m1 teaches"),
    ],
)
def test_speeds_and_memory_decide_the_roles(work, cluster, expected):
    assert describe_roles(plan_roles(work, cluster)) == expected


@pytest.mark.parametrize("memory_gb", [(8, 8), (3, 3, 3), (2, 2, 2, 2), (1, 2.5, 4), (6.5,)])
def test_all_roles_of_an_agent_fit_together(memory_gb):
    cluster = machines(*memory_gb)
    roles = plan_roles(TAUGHT, cluster)
    assert [block for stage in roles.teachers for block in stage.shard.blocks] == [*range(24)]
    for machine in cluster:
        stages = [each for each in (*roles.learners, *roles.teachers) if each.agent == machine.name]
        generator = roles.generators.get(machine.name)
        used_bytes = sum(each.peak_bytes for each in stages) + machine.base_bytes
        assert used_bytes + (generator.needed_bytes if generator else 0) <= machine.memory_bytes
    learning = plan_split(SMALL, TAUGHT.training, roles.for_learner(cluster))
    assert {stage.agent for stage in learning.stages} == roles.places[0]


def test_a_machine_on_a_slow_link_is_left_out_with_a_reason():
    near, far = machines(8, 8)
    roles = plan_roles(GRPO, [near, replace(far, link_bytes_per_s=1e4)])
    assert [*roles.generators] == ["m0"]
    assert "m1 does not generate, because it needs" in explain_roles(GRPO, roles)[-1]


def test_the_learner_moves_only_for_a_clear_gain():
    first = plan_roles(GRPO, machines(8))
    for speed, expected in ((1.05, "m0"), (10, "m1")):
        assert plan_roles(GRPO, machines(8, 8, speeds=(1, speed)), first).places[0] == {expected}


def test_a_shortage_names_the_remedy():
    with pytest.raises(NotEnoughMemory, match="--teacher-bits 4"):
        plan_roles(TAUGHT, machines(3))
    with pytest.raises(NotEnoughMemory, match="both the learner and a generator"):
        plan_roles(GRPO, machines(1.3))


def simulate(group_s, max_lag, learn_s=2.0, num_steps=40, num_groups=4, true_s=None):
    """Deal prompts in virtual time, and return the time of a step and the lag of each prompt."""
    version, now_s, learning_until_s, lags, work = 0, 0.0, None, {}, {}
    while True:
        now_s += 0.05
        for name in [name for name, (end_s, *_) in work.items() if end_s <= now_s]:
            *_, keys, own = work.pop(name)
            lags |= {key: key // num_groups - own for key in keys if key not in lags}
        if learning_until_s is not None and learning_until_s <= now_s:
            version, learning_until_s = version + 1, None
        if version == num_steps:
            return now_s / num_steps, [lags[key] for key in range(num_steps * num_groups)]
        keys = [k for k in range((version + max_lag + 1) * num_groups) if k not in lags]
        is_complete = all(key // num_groups > version for key in keys)
        if learning_until_s is None and is_complete and "a" not in work:
            learning_until_s = now_s + learn_s
        is_learning = learning_until_s is not None
        for name in sorted(
            group_s.keys() - work.keys() - {"a"} | ({"a"} - work.keys()), reverse=True
        ):
            ends_s = {key: due_s - now_s for _, due_s, own, _ in work.values() for key in own}
            prompts = [
                OpenPrompt(k, d, d - max_lag, d == version and not is_learning, ends_s.get(k))
                for k, d in ((key, key // num_groups) for key in keys)
            ]
            busy_s = {n: max(0.05, each[1] - now_s) for n, each in work.items()}
            workers = {n: Worker(n, version, s, 8, busy_s.get(n, 0)) for n, s in group_s.items()}
            left_s = learning_until_s - now_s if is_learning else 0.0
            state = (version + is_learning, learn_s, left_s)
            if taken := Outlook(prompts, [*workers.values()], "a", True, *state).deal(
                workers[name]
            ):
                real_s = (true_s or {}).get(name, group_s[name])
                times_s = (now_s + len(taken) * each for each in (real_s, group_s[name]))
                work[name] = (*times_s, taken, version)


def test_one_machine_never_lags():
    step_s, lags = simulate({"a": 1.0}, max_lag=4)
    assert (step_s, max(lags)) == (pytest.approx(6.0, abs=0.15), 0)


def test_slower_machines_work_ahead_and_nearly_reach_the_ceiling():
    step_s, lags = simulate({"a": 1.0, "b": 2.0, "c": 4.0}, max_lag=4)
    assert 6.0 / step_s > 0.9 * 1.75
    assert 0 < max(lags) <= 4


def test_without_lag_equal_machines_share_each_step():
    step_s, lags = simulate({"a": 1.0, "b": 1.0}, max_lag=0)
    assert (step_s, max(lags)) == (pytest.approx(4.0, abs=0.2), 0)


def test_a_generator_that_is_far_slower_than_predicted_stalls_nobody():
    step_s, _ = simulate({"a": 1.0, "b": 1.0}, max_lag=4, true_s={"b": 1000.0})
    assert step_s < 6.3
