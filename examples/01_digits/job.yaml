# Classify handwritten digits with two local agents:
#
#   coterie train examples/01_digits/job.yaml
#   coterie train examples/01_digits/job.yaml --set agents=3 --set 'strategy=local-sgd(8)'
#   coterie explain digits
#
# A name such as digits_task:network refers to a function in a module next to this file.

name: digits

task:
  model: {call: digits_task:network, with: {num_hidden: 2048}}  # wide enough for two agents
  train: digits_task:train_set
  test: digits_task:test_set
  metrics: {accuracy: digits_task:accuracy}

optimizer: {call: torch.optim:SGD, with: {lr: 0.1, momentum: 0.9}}
batch: 128  # samples per step, divided among all agents

until: {accuracy: 0.95, minutes: 2}  # whichever comes first
agents: 2
checkpoint_every_s: 10
