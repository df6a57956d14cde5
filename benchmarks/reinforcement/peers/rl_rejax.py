"""PPO from rejax on CartPole, with RL Baselines3 Zoo's settings. Compilation is not timed."""

import itertools

import jax
import numpy as np
import rejax

from benchmarks.reinforcement.stopping_rule import Race

NUM_ENVIRONMENTS, NUM_STEPS = 8, 32

race = Race()
assert race.task == "cartpole", "Only cartpole is supported."
ppo = rejax.PPO.create(
    env=race.goal.environment,
    agent_kwargs={"activation": "tanh"},
    num_envs=NUM_ENVIRONMENTS,
    num_steps=NUM_STEPS,
    num_epochs=20,
    num_minibatches=1,
    learning_rate=1e-3,
    gamma=0.98,
    gae_lambda=0.8,
    ent_coef=0.0,
    max_grad_norm=0.5,
)
num_updates = race.goal.every_steps // (NUM_ENVIRONMENTS * NUM_STEPS)


@jax.jit
def until_next_test(state):
    return jax.lax.scan(lambda old, _: (ppo.train_iteration(old), None), state, length=num_updates)[
        0
    ]


@jax.jit
def best_actions(parameters, observations):
    return ppo.actor.apply(parameters, observations, method="_action_dist").mode()


def act(observations):
    return np.asarray(best_actions(state.actor_ts.params, observations))


state = jax.jit(ppo.init_state)(jax.random.PRNGKey(race.seed))
compiled = until_next_test.lower(state).compile()
race.start()
for num_steps in itertools.count(race.goal.every_steps, race.goal.every_steps):
    state = jax.block_until_ready(compiled(state))
    race.check(num_steps, act)
