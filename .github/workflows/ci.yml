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
      - uses: actions/checkout@v6
      - uses: ./.github/actions/prepare
      - run: sudo --preserve-env env "PATH=$PATH" .ci/run

  other-systems:
    strategy:
      fail-fast: false
      matrix:
        os: [macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    env:
      COTERIE_DEVICE: cpu  # Hosted runners have no GPU to rely on.
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: constraints*.txt
      - run: python -m pip install -c constraints.txt -c constraints-libraries.txt -e ".[demo,llm,serve]" pytest hypothesis
      - run: coterie doctor
      - run: coterie doctor --self-test --report report-cpu.md
      - run: >-
          python -m pytest
          tests/machine/test_addresses.py
          tests/machine/test_interfaces.py
          tests/cluster/transport/control/test_diagnosis.py
          tests/e2e/test_other_systems.py
      # The runner's virtual GPU may not work, so its result is only reported.
      - if: ${{ runner.os == 'macOS' && !cancelled() }}
        continue-on-error: true
        timeout-minutes: 15
        env:
          COTERIE_DEVICE: mps
        run: coterie doctor --self-test --report report-mps.md
      - if: ${{ !cancelled() }}
        shell: bash
        run: cat report-*.md >>"$GITHUB_STEP_SUMMARY"
