# Cluster handwritten digits with k-means:
#
#   coterie train examples/05_unsupervised/kinds.yaml
#   coterie audit kinds
#   coterie explain kinds
#
# For other kinds of task, see anomalies.py and docs/tables-and-images.md.

name: kinds

task:
  kind: clusters
  model: {call: coterie:KMeans, with: {num: 10}}
  train: coterie.tasks.digits:train_set
  test: coterie.tasks.digits:test_set
  labelled: coterie.tasks.digits:train_set  # only used to evaluate the clusters

optimizer: coterie:PerCentre  # mini-batch k-means
strategy: all-reduce  # PerCentre does not work with outer momentum
batch: 128

until: {ami: 0.65, epochs: 10}  # whichever comes first
agents: 2
