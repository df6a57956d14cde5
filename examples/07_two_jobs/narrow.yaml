# The job of 01_digits with a network that is narrow enough for small machines.

name: narrow

task:
  model: {call: digits_task:network, with: {num_hidden: 64}}
  train: digits_task:train_set
  test: digits_task:test_set
  metrics: {accuracy: digits_task:accuracy}

optimizer: {call: torch.optim:SGD, with: {lr: 0.1, momentum: 0.9}}
batch: 64

until: {epochs: 40}
root: ../01_digits  # the folder that contains digits_task.py
