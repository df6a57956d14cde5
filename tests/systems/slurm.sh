#!/usr/bin/env bash
# Runs a command with SLURM_FOLDER set to Debian's Slurm, from which the tests start their daemons.
#
# This needs Debian and its package lists. The first call unpacks the packages into that folder,
# because installing them would start services on this machine.
set -euo pipefail
here="$(dirname "$(realpath "${BASH_SOURCE[0]}")")"
folder="$(realpath -m "${SLURM_FOLDER:-$here/../../.venv-slurm}")"
packages=(slurmctld slurmd slurm-client slurm-wlm-basic-plugins)

if [ ! -e "$folder/installed" ]; then
  mkdir -p "$folder"
  missing="$(apt-get install --simulate --no-install-recommends "${packages[@]}" | awk '/^Inst /{print $2}')"
  (cd "$folder" && xargs apt-get -qq download "${packages[@]}" <<<"$missing")
  for each in "$folder"/*.deb; do dpkg --extract "$each" "$folder" && rm "$each"; done
  for each in "$folder"/usr/sbin/*-wlm; do mv "$each" "${each%-wlm}"; done
  touch "$folder/installed"
fi
SLURM_FOLDER="$folder" exec "$@"
