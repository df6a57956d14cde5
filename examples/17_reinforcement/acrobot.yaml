# Reinforcement learning: three agents of unequal speed train PPO on Acrobot:
#
#   coterie train examples/17_reinforcement/acrobot.yaml
#   coterie audit acrobot

name: acrobot

task:
  kind: reinforcement
  environment: Acrobot-v1
  algorithm:
    call: ppo
    with: {num_environments: 8, n_epochs: 4, minibatches: 2, normalise: true, steps_per_epoch: 16384,
           test_episodes: 8}

optimizer: {call: coterie.tasks.reinforcement:Adam, with: {lr: 3.0e-3, eps: 1.0e-5}}
batch: 4096

until: {return: -100, minutes: 5}
agents: {local: 3, speeds: [4, 2, 1]}
