# Handwritten digits in ten clusters, without looking at their labels:
#
#   coterie train examples/05_unsupervised/kinds.yaml
#   coterie audit kinds
#   coterie explain kinds    # of two agents, perhaps, why one does it alone: it is so little
#
# Other kinds, with other optimizers: docs/guides/unsupervised.md, and anomalies.py beside this file.

name: kinds

task:
  kind: clusters
  model: {call: coterie:KMeans, with: {num: 10}}
  train: coterie.tasks.digits:train_set
  test: coterie.tasks.digits:test_set
  labelled: coterie.tasks.digits:train_set  # for the score alone: do clusters agree with digits?

optimizer: coterie:PerCentre  # what it reaches are means already,
strategy: all-reduce          # so that no momentum may be added to them
batch: 128

until: {ami: 0.65, epochs: 10}  # whichever comes first
agents: 2
