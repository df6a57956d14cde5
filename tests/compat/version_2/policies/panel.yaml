name: panel
task:
  kind: reinforcement
  environment: old_worlds:Panel
  algorithm:
    call: ppo
    with: {width: 2, num_environments: 1, n_epochs: 2, minibatches: 1, normalise: false,
           steps_per_epoch: 16, test_episodes: 2}
optimizer: {call: torch.optim:SGD, with: {lr: 0.01}}
batch: 16
until: {steps: 2}
keep_checkpoints: 1
agents: 1
