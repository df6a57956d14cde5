name: grid
task:
  kind: reinforcement
  environment:
    call: old_worlds:Grid
    with: {}
  algorithm:
    call: coterie.tasks.reinforcement:PPO
    with:
      width: 2
      num_environments: 1
      passes: 2
      minibatches: 1
      normalise: false
      steps_per_epoch: 16
      test_episodes: 2
  model: null
optimizer:
  call: torch.optim:SGD
  with:
    lr: 0.01
scheduler: null
script: null
batch: 16
seed: 0
strategy: auto
deterministic: false
until:
  steps: 2.0
knowledge: null
federation: null
privacy: null
agents:
  local: 1
  speeds: null
  remote: 0
  spares: 0
  use_all: false
  ship: false
  key_minutes: null
  join_timeout_s: 60.0
engine:
  kind: local
  address: auto
  cpus: auto
  most: auto
  resources: {}
  labels: {}
listen: 127.0.0.1:0
keys_folder: null
checkpoint_every_s: auto
keep_checkpoints: 1
score_every: 1
best: null
baselines: []
track: []
drill: null
root: /tmp/policies
