name: views
task:
  kind: contrastive
  model: parts:trunk
  train: parts:samples
  test: parts:samples
  views: coterie.tasks.unsupervised.views:vectors
optimizer: {call: torch.optim:SGD, with: {lr: 0.1}}
batch: 8
until: {epochs: 1}
keep_checkpoints: 1
agents: 1
