# Choose which machines to rent. `count` is the number that is available:
#
#   coterie plan examples/01_digits/job.yaml --cluster examples/03_cluster/rented.yaml --budget 3

machines:
  - {name: own, speed: 1}
  - {name: small, count: 8, speed: 1, price_per_h: 0.10, fails_every_h: 4}
  - {name: large, count: 4, speed: 4, price_per_h: 0.60}
links:
  default: {mbit_per_s: 1000, latency_ms: 0.5}
task: {parameters: 153_610, samples: 1347, overhead_ms: 2, per_sample_ms: 0.8}
