name: recipe
task:
  model:
    call: parts:model
    with: {}
  train:
    call: parts:points
    with: {}
  test:
    call: parts:points
    with: {}
  collate: null
  use: null
  kind: supervised
  loss:
    call: torch.nn.functional:cross_entropy
    with: {}
  metrics: {}
  predict: null
  weight: null
optimizer:
  call: torch.optim:SGD
  with:
    lr: 0.1
scheduler: null
script: null
ranks: null
script_mode: auto
restore_from: auto
batch: 8
seed: 0
strategy: tiers(2, 2)
exact: false
loss_reduction: auto
deterministic: false
until:
  epochs: 1.0
knowledge: null
federation: null
privacy: null
agents:
  local: 2
  speeds: null
  remote: 0
  spares: 0
  memory: null
  use_all: false
  ship: false
  key_minutes: null
  in_pool: false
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
encrypt: true
share_data: null
data_cache: null
keep_samples: false
checkpoint_every_s: auto
backup_on: null
keep_checkpoints: 1
score_every: 1
best: null
baselines: []
track: []
drill: null
root: /tmp/stored
job_files:
- ../recipe.yaml
