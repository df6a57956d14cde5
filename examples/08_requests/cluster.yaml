# Decide whether cameras should run a model themselves, at the edge or in the cloud:
#
#   coterie place examples/08_requests/cluster.yaml
#
# Each camera sends 0.4 requests per second. `seconds` is the time of one prediction on each kind
# of machine. A single number would be the time on a machine of speed 1.

machines:
  - {name: camera, count: 40}
  - {name: edge, count: 2}
  - {name: cloud}

links:
  default: {mbit_per_s: 50, latency_ms: 40}  # from anywhere to the cloud
  between:
    - {a: camera, b: edge, mbit_per_s: 100, latency_ms: 2}

requests:
  asked_by: camera
  per_s: 0.4
  seconds: {camera: 0.9, edge: 0.12, cloud: 0.02}
  in_bytes: 200_000  # an image
  out_bytes: 500     # its prediction
