name: digits
task:
  model: slow_digits:network
  train: slow_digits:third
  test: slow_digits:held_out
  metrics: {accuracy: slow_digits:accuracy}
optimizer: {call: torch.optim:SGD, with: {lr: 0.1}}
batch: 64
until: {minutes: 60}
checkpoint_every_s: 5
