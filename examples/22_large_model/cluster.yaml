# Plan how to split a model with 70 billion parameters, without downloading it.
#
#   coterie plan --model examples/22_large_model/70b --cluster examples/22_large_model/cluster.yaml
#
# There are eight machines with one GPU each. The first one runs the command.
machines:
  - {name: workstation, count: 2, memory_gb: 48, tflops: 35, memory_gb_per_s: 700}
  - {name: desktop, count: 4, memory_gb: 24, tflops: 30, memory_gb_per_s: 850}
  - {name: laptop, count: 2, memory_gb: 16, tflops: 15, memory_gb_per_s: 400}
links:
  default: {mbit_per_s: 1000, latency_ms: 0.5}
