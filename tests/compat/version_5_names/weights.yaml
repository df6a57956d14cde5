name: weights
task:
  kind: multi
  trunk: parts:trunk
  train: parts:points
  test: parts:points
  tasks: {a: {model: parts:model}, b: {model: parts:model}}
  balance: {call: coterie.tasks.multi_task.weighing:FixedWeights, with: {weights: {a: 2.0, b: 1.0}}}
optimizer: {call: torch.optim:SGD, with: {lr: 0.1}}
batch: 8
until: {epochs: 1}
keep_checkpoints: 1
agents: 1
