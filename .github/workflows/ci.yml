name: ci

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
    runs-on: ubuntu-latest
    timeout-minutes: 60  # 25 for the checks, and the rest for installations and slower runners
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/prepare
      - run: sudo --preserve-env env "PATH=$PATH" .ci/run

  other-systems:
    strategy:
      fail-fast: false
      matrix:
        os: [macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    env:
      COTERIE_DEVICE: cpu  # Hosted runners have no GPU to rely on.
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
          cache: pip
          cache-dependency-path: constraints.txt
      - run: python -m pip install -c constraints.txt -e ".[demo,serve]" pytest hypothesis
      - run: coterie doctor
      - run: coterie doctor --self-test
      - run: >-
          python -m pytest
          tests/machine/test_addresses.py
          tests/machine/test_interfaces.py
          tests/transport/control/test_diagnosis.py
          tests/e2e/test_other_systems.py
