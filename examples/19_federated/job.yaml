# Three clinics train a tumour classifier without sharing their patients' records:
#
#   coterie federate examples/19_federated/job.yaml --simulate
#
# To use real guests, run `python owner_data.py` in this folder to write a table for each clinic.
# `coterie federate job.yaml` then prints how they join, each with an option such as --data north.csv.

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
batch: 16  # for each guest
until: {rounds: 20}

federation:
  guests: [north, south, harbour]
  label: diagnosis
  simulation: {dirichlet: 1.0, holdout: 0.2}
