# Divide a set of machines between two jobs:
#
#   coterie plan examples/01_digits/job.yaml examples/07_two_jobs/narrow.yaml \
#       --cluster examples/07_two_jobs/cluster.yaml
#
# With several jobs, each machine needs a `speed`. `tasks` has the step time and priority of each
# job, by its name. Pass --measure to time the steps here instead.

machines:
  - {name: desktop, speed: 3, site: home}
  - {name: laptop, count: 2, speed: 1, site: home, fails_every_h: 8}
  - {name: pi, count: 3, speed: 0.25, memory_gb: 1, uplink: {mbit_per_s: 20, latency_ms: 15}}

links:
  inside: {mbit_per_s: 900, latency_ms: 0.3}
  default: {mbit_per_s: 100, latency_ms: 5}

tasks:
  digits: {priority: 2, parameters: 153_610, samples: 1347, overhead_ms: 2, per_sample_ms: 0.8}
  narrow: {priority: 1, parameters: 4_810, samples: 1347, overhead_ms: 1, per_sample_ms: 0.1}
