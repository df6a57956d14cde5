# Runs the parts of `make test-all` side by side. Each part runs in full once on each commit.
name: all

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-latest
    timeout-minutes: 5
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v6
      - id: list
        run: echo "parts=$(make --silent list-parts | jq -Rc 'split(" ")')" >>"$GITHUB_OUTPUT"

  part:
    needs: list
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.list.outputs.parts) }}
        exclude:
          - part: arm  # These need Debian's packages.
          - part: kubernetes
          - part: slurm
    runs-on: ubuntu-latest
    timeout-minutes: 90  # The longest part needs about 45 minutes of one core.
    env:
      PART: ${{ matrix.part }}
    steps:
      - uses: actions/checkout@v6
      - run: rm -f .ci/passed.json
      # New releases of libraries can break `newest` although the commit is the same.
      - if: matrix.part != 'newest'
        uses: actions/cache@v5
        with:
          path: .ci/passed.json
          key: passed-${{ matrix.part }}-${{ github.sha }}
      - uses: ./.github/actions/prepare
      - run: sudo apt-get update && sudo apt-get install -y iproute2 nftables openssh-server
      - if: matrix.part == 'long-gpu'
        run: sudo --preserve-env env "PATH=$PATH" make small-model
      - if: matrix.part == 'containers'
        run: sudo apt-get install -y podman runc catatonit netavark aardvark-dns iptables mmdebstrap debian-archive-keyring
      - if: matrix.part == 'wine'
        uses: astral-sh/setup-uv@v7
      - if: matrix.part == 'wine'
        uses: mamba-org/setup-micromamba@v3
      - if: matrix.part == 'wine'
        run: sudo apt-get install -y --no-install-recommends wine wine64 binutils curl
      - run: sudo --preserve-env env "PATH=$PATH" make test-all PARTS="$PART"
