# Runs every test of each nox session, including the slow tests and the sweeps.
name: all

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  session:
    strategy:
      fail-fast: false
      matrix:
        # The sessions arm, kubernetes and slurm need Debian's packages.
        session:
          - unit
          - core
          - libraries
          - gpu
          - applications
          - clients
          - containers
          - flower
          - grpc
          - newest
          - oldest
          - ray
          - simulators
          - trackers
          - trainers
          - unity
          - wine
    runs-on: ubuntu-latest
    timeout-minutes: 150
    env:
      SESSION: ${{ matrix.session }}
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/prepare
      - run: sudo apt-get update && sudo apt-get install -y iproute2 nftables openssh-server tcpdump
      - run: sudo --preserve-env env "PATH=$PATH" make setup
      - if: matrix.session == 'gpu'
        run: sudo --preserve-env env "PATH=$PATH" make small-model
      - if: matrix.session == 'containers'
        run: sudo apt-get install -y podman runc catatonit netavark aardvark-dns iptables mmdebstrap debian-archive-keyring
      - if: matrix.session == 'wine'
        uses: astral-sh/setup-uv@v7
      - if: matrix.session == 'wine' || matrix.session == 'containers'
        uses: mamba-org/setup-micromamba@v3
      - if: matrix.session == 'wine'
        run: sudo apt-get install -y --no-install-recommends wine wine64 binutils curl
      - run: sudo --preserve-env env "PATH=$PATH" .venv/bin/nox -s "$SESSION" -- -m "" --strict-skips
