# Plan and simulate a job on machines that you describe:
#
#   coterie plan examples/01_digits/job.yaml --cluster examples/03_cluster/cluster.yaml
#   coterie simulate examples/01_digits/job.yaml --cluster examples/03_cluster/cluster.yaml \
#       --kill pi-2@20 --failures
#
# `speed` is relative to the step time under `task`. Pass --measure to time the step here instead.

machines:
  - {name: desktop, overhead_ms: 3, per_sample_ms: 0.4, site: home, memory_gb: 16}
  - {name: laptop, count: 2, speed: 1, site: home, fails_every_h: 8}
  - {name: pi, count: 4, speed: 0.2, memory_gb: 2, uplink: {mbit_per_s: 20, latency_ms: 15}}

links:
  inside: {mbit_per_s: 900, latency_ms: 0.3}  # between machines of one site
  default: {mbit_per_s: 100, latency_ms: 5}   # between all other machines, limited by their uplinks
  between:
    - {a: desktop, b: pi, mbit_per_s: 50, latency_ms: 2}

task: {parameters: 153_610, samples: 1347, overhead_ms: 2, per_sample_ms: 0.8, sample_mb: 0.02}
restart_s: 30  # the time until a failed machine returns
