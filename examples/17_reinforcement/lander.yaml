# Train PPO on LunarLander, which needs `pip install box2d pygame-ce`:
#
#   coterie train examples/17_reinforcement/lander.yaml

name: lander

task:
  kind: reinforcement
  environment: LunarLander-v3
  algorithm:
    call: ppo
    with: {num_environments: 16, n_epochs: 10, minibatches: 8, gamma: 0.997, gae_lambda: 0.97,
           normalise: true, steps_per_epoch: 16384, test_episodes: 10}

optimizer: {call: coterie.tasks.reinforcement:Adam, with: {lr: 1.0e-3, eps: 1.0e-5}}
batch: 4096

until: {return: 200, minutes: 10}
agents: 1
