#!/bin/sh
# Runs a command in a network namespace without a route out. This needs root and iproute2.
set -eu
home="$(mktemp -d)"
trap 'rm -rf "$home"' EXIT
# Without this file, Ray asks the metadata services of clouds where it runs.
echo '{}' >"$home/ray_bootstrap_config.yaml"
HOME="$home" RAY_USAGE_STATS_ENABLED=0 unshare --net sh -c 'ip link set lo up && exec "$@"' sh "$@"
