# Train PPO to balance a pole:
#
#   coterie train examples/17_reinforcement/cartpole.yaml
#   coterie explain cartpole
#
# The return is the number of steps for which the pole stays up, at most 500.

name: cartpole

task:
  kind: reinforcement
  environment: CartPole-v1  # a Gymnasium ID, or module:function
  algorithm:
    call: ppo
    with: {num_environments: 32, n_epochs: 6, minibatches: 2, normalise: true, steps_per_epoch: 2048}

optimizer: {call: coterie.tasks.reinforcement:Adam, with: {lr: 3.0e-3, eps: 1.0e-5}}
batch: 1024  # environment steps per rollout, over all agents

until: {return: 475, minutes: 2}  # whichever comes first
agents: 1
