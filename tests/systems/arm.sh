#!/usr/bin/env bash
# Runs a command with OTHER_PYTHON set to a Python for 64-bit ARM, which qemu-user emulates.
#
# This needs Debian 12 on x86, uv and micromamba, but neither root nor binfmt. The first call
# installs conda-forge's Python and the libraries into ARM_FOLDER, which takes 2 GB. Later calls
# reuse them.
set -euo pipefail
checkout="$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)"
folder="$(realpath -m "${ARM_FOLDER:-$checkout/.venv-arm}")"
root="$folder/root"
version="$(cat "$checkout/.python-version")"
packages="$root/usr/local/lib/python$version/site-packages"
python="$root/usr/local/bin/emulated-python"
unset PYTHONDONTWRITEBYTECODE

# Unpacks Debian packages and their dependencies, without touching those of the host.
unpack() {
  local architecture=$1 target=$2 apt="$folder/apt-$1"
  shift 2
  mkdir -p "$apt/lists/partial" "$apt/archives/partial" && touch "$apt/status"
  local options=(-qq -o "APT::Architecture=$architecture" -o "APT::Architectures=$architecture"
    -o "Dir::State::lists=$apt/lists" -o "Dir::State::status=$apt/status" -o "Dir::Cache=$apt"
    -o Debug::NoLocking=1)
  apt-get "${options[@]}" update
  apt-get "${options[@]}" --download-only --no-install-recommends install "$@"
  for each in "$apt"/archives/*.deb; do dpkg --extract "$each" "$target"; done
  rm -r "$apt"
}

if [ ! -x "$root/usr/local/bin/python$version" ] || [ ! -x "$python" ]; then
  rm -rf "$root"
  unpack amd64 "$folder/qemu" qemu-user-static
  micromamba create --quiet --yes --prefix "$root/usr/local" --platform linux-aarch64 \
    -c conda-forge "python=$version"
  unpack arm64 "$root" libc6 libstdc++6
  # The CPU is a Raspberry Pi 5's. With the host's cpuinfo, importing onnxruntime crashes.
  mkdir -p "$root/proc"
  for core in $(seq 0 $(($(nproc --all) - 1))); do
    printf '%s\t: %s\n' processor "$core" \
      Features 'fp asimd aes pmull sha1 sha2 crc32 atomics fphp asimdhp cpuid asimdrdm lrcpc dcpop asimddp' \
      'CPU implementer' 0x41 'CPU architecture' 8 'CPU variant' 0x4 'CPU part' 0xd0b 'CPU revision' 1
    echo
  done >"$root/proc/cpuinfo"
  # With -0, this script becomes sys.executable, so child processes are emulated too.
  cat >"$python" <<EOF
#!/bin/sh
exec "$folder/qemu/usr/bin/qemu-aarch64-static" -cpu cortex-a76 -L "$root" -0 "\$0" "$root/usr/local/bin/python$version" "\$@"
EOF
  chmod +x "$python"
fi

# Later releases of PyTorch for ARM bring several gigabytes of CUDA.
uv pip install --quiet --python-platform aarch64-manylinux_2_36 --python-version "$version" \
  --only-binary :all: --target "$packages" --editable "$checkout[dashboard,demo,llm,tables]" torch==2.9.1

# Compiling is ten times as slow under emulation. The omitted folders are hardly ever imported.
"python$version" -m compileall -qq -x '/tests?/|/testing/_internal/|/transformers/models/(?!auto/|llama/)' \
  "$root/usr/local/lib/python$version" "$checkout/src" || true

OTHER_PYTHON="$python" exec "$@"
