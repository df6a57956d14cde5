# Train a convolutional network on two machines. Its steps are slow compared with the exchange of
# its few weights, so it gains from a second machine even over Wi-Fi.
#
#   coterie train examples/01_digits/two_machines.yaml --invite

name: digits-conv

task:
  model: digits_task:conv_network
  train: digits_task:train_set
  test: digits_task:test_set
  metrics: {accuracy: digits_task:accuracy}

optimizer: {call: torch.optim:AdamW, with: {lr: 0.0002}}
batch: 128

until: {epochs: 80}
