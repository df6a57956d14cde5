# Three clinics learn to diagnose tumours together, and no patient's row leaves a clinic:
#
#   coterie federate examples/19_federated/job.yaml --simulate
#
# With real guests, in this folder: `python owner_data.py` writes a table for each clinic, and
# `coterie federate job.yaml` prints how they join, each with a table such as --data north.csv.

name: clinics

task:
  model: diagnosis:Network
  train: owner_data:train_set  # for simulated guests only
  test: owner_data:test_set
  metrics: {accuracy: diagnosis:accuracy}
  use:
    columns: [worst radius, worst texture, worst smoothness, worst concave points]
    classes: [malignant, benign]

optimizer: {call: torch.optim:SGD, with: {lr: 0.1}}
batch: 16  # of one guest
until: {rounds: 20}

federation:
  guests: [north, south, harbour]
  label: diagnosis
  simulation: {dirichlet: 1.0, holdout: 0.2}
