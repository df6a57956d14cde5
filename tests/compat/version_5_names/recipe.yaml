name: recipe
task: {model: parts:model, train: parts:points, test: parts:points}
optimizer: {call: torch.optim:SGD, with: {lr: 0.1}}
batch: 8
until: {epochs: 1}
keep_checkpoints: 1
strategy: hierarchical(2, 2)
agents: 2
