name: road
task: {model: parts:model, train: parts:points, test: parts:points}
optimizer: {call: torch.optim:SGD, with: {lr: 0.1}}
batch: 8
until: {epochs: 1}
keep_checkpoints: 1
strategy: chain(Reduce(rule=Mean(), transport="server"))
agents: 2
