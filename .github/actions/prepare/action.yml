name: prepare
description: Prepares a Linux runner for tests that run as root, which network namespaces need.

runs:
  using: composite
  steps:
    - uses: actions/setup-python@v6
      with:
        python-version-file: .python-version
    # PyTorch's default build includes CUDA, and would fill the runner's disk.
    - shell: bash
      run: |
        echo "PIP_EXTRA_INDEX_URL=https://download.pytorch.org/whl/cpu" >>"$GITHUB_ENV"
        echo "UV_TORCH_BACKEND=cpu" >>"$GITHUB_ENV"
        sudo git config --system --add safe.directory "$GITHUB_WORKSPACE"
