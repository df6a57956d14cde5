# PPO lands a spacecraft; 200 counts as solved. The environment needs: pip install box2d pygame-ce
#
#   coterie train examples/17_reinforcement/lander.yaml

name: lander

task:
  kind: reinforcement
  environment: LunarLander-v3
  algorithm:
    call: ppo
    with: {num_environments: 16, passes: 10, minibatches: 8, discount: 0.997, trace: 0.97,
           normalise: true, steps_per_epoch: 16384, test_episodes: 10}

optimizer: {call: coterie.tasks.reinforcement:Adam, with: {lr: 1.0e-3, eps: 1.0e-5}}
batch: 4096

until: {return: 200, minutes: 10}
agents: 1
