# DQN for cheap environments, with fewer and larger updates and longer n-step returns:
#
#   coterie train examples/17_reinforcement/cartpole_dqn.yaml

name: cartpole-dqn

task:
  kind: reinforcement
  environment: CartPole-v1
  algorithm:
    call: dqn
    with: {num_environments: 32, updates_per_step: 0.03125, replay_batch: 128, width: 64,
           tau: 0.2, n_step: 20, steps_per_epoch: 2048}

optimizer: {call: coterie.tasks.reinforcement:Adam, with: {lr: 4.0e-3}}

until: {return: 475, minutes: 2}
agents: 1
