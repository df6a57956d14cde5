#!/usr/bin/env bash
# Runs a command with OTHER_PYTHON set to Windows' own Python, which runs under Wine.
#
# This needs x86 Linux, Debian's wine, wine64 and binutils, and the programs uv and micromamba. The
# first call installs Python from conda-forge and the Windows wheels of the pinned libraries into
# WINE_FOLDER, which takes 2 GB. Later calls reuse them until the dependencies change.
set -euo pipefail
root="$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)"
folder="$(realpath -m "${WINE_FOLDER:-$root/.venv-wine}")"
version="$(cat "$root/.python-version")"
export WINEPREFIX="$folder/prefix" WINEDEBUG=-all
c="$WINEPREFIX/drive_c"

need() {
  for program in "$@"; do
    command -v "$program" >/dev/null && continue
    echo "The tests under Wine need \`$program\`. Install it, and run them again." >&2
    exit 1
  done
}

install_python() {
  need micromamba ld
  rm -rf "$WINEPREFIX"
  WINEDLLOVERRIDES='mscoree=;mshtml=' wine wineboot --init
  wine winecfg -v win10
  micromamba create --quiet --yes --prefix "$c/py" --platform win-64 -c conda-forge "python=$version" pip
  # Wine lacks a function that Python's WMI module calls, and a DLL that Rust extensions need.
  rm "$c/py/DLLs/_wmi.pyd"
  printf 'LIBRARY bcryptprimitives.dll\nEXPORTS\nProcessPrng = advapi32.SystemFunction036\n' \
    >"$folder/random.def"
  ld -m i386pep --shared -e 0 -o "$c/windows/system32/bcryptprimitives.dll" "$folder/random.def"
  # It also lacks CopyFile2, which ntfs_links.py hides once the environment exists.
  run_python 'C:\py\python.exe' -c 'import _winapi, venv; del _winapi.CopyFile2; venv.main()' \
    --system-site-packages --without-pip 'C:\venv'
  touch "$folder/has-python$version"
}

# The wheel provides coterie.exe and the metadata. The tests put the checkout's code ahead of it.
install_packages() {
  need uv
  rm -rf "$c/wheel"
  uv build --quiet --wheel --out-dir "$c/wheel" "$root"
  uv pip install --quiet --python-platform x86_64-pc-windows-msvc --python-version "$version" \
    --only-binary :all: --target "$c/py/Lib/site-packages" \
    -c "$root/constraints.txt" -c "$root/constraints-libraries.txt" \
    -r "$root/pyproject.toml" --extra demo --extra dashboard --extra llm
  speed_up_transformers
  "$folder/python" -m pip install --quiet --no-index --no-deps --no-compile --force-reinstall \
    "$c"/wheel/*.whl
}

# Importing transformers would open thousands of files in each process, which takes Wine a minute.
speed_up_transformers() {
  for info in "$c"/py/Lib/site-packages/*.dist-info; do
    [ -e "$info/top_level.txt" ] || [ ! -e "$info/RECORD" ] ||
      sed -nE 's,^(\w+)(/|\.py\b).*,\1,p' "$info/RECORD" | sort -u >"$info/top_level.txt"
  done
  local module="$c/py/Lib/site-packages/transformers/utils/import_utils.py"
  grep -q read_models_once "$module" && return
  cat "$module" - >"$module.new" <<'END'


def read_models_once(path, read=create_import_structure_from_path):
    import pathlib, pickle

    if pathlib.Path(str(path).removesuffix("__init__.py")).name != "models":
        return read(path)
    saved = pathlib.Path(__file__).with_name(f"models-{importlib.metadata.version('transformers')}")
    if not saved.exists():
        saved.write_bytes(pickle.dumps(read(path)))
    return pickle.loads(saved.read_bytes())


create_import_structure_from_path = read_models_once
END
  mv "$module.new" "$module" # The old file is a hard link into uv's cache.
}

run_python() { "$folder/wine" "$@" 2>&1 </dev/null | cat; }

need wine wineserver
mkdir -p "$folder"
# The overrides select Microsoft's C++ runtime, because PyTorch crashes with that of Wine.
# Leaving out mountmgr.sys makes it much cheaper to look up a file.
cat >"$folder/wine" <<END
#!/bin/sh
version="$(cat "$root/.python-version")"
export WINEPREFIX='$WINEPREFIX' WINEDEBUG=-all WINEPATH='C:\\venv\\Scripts;C:\\py;C:\\py\\Library\\bin'
export WINEDLLOVERRIDES='mscoree=;mshtml=;winedbg.exe=;mountmgr.sys=;ucrtbase,msvcp140,msvcp140_1,msvcp140_2,\
msvcp140_atomic_wait,vcruntime140,vcruntime140_1,concrt140=n,b'
export LC_ALL=C.UTF-8 KMP_AFFINITY=disabled
exec wine "\$@"
END
cat >"$folder/python" <<END
#!/bin/sh
exec '$folder/wine' 'C:\\venv\\Scripts\\python.exe' "\$@"
END
# Wine's services start here, because they would keep the pipes of a test's command open.
cat >"$folder/restart" <<END
#!/bin/sh
version="$(cat "$root/.python-version")"
export WINEPREFIX='$WINEPREFIX'
wineserver --kill
wineserver --wait
wineserver --persistent
cd '$folder' && ./wine wineboot </dev/null >/dev/null 2>&1
END
chmod +x "$folder"/{wine,python,restart}

trap 'wineserver --kill || true' EXIT
[ -e "$folder/has-python$version" ] || install_python
"$folder/restart"
pins="$(cat "$root"/{.python-version,pyproject.toml,constraints.txt,constraints-libraries.txt} | cksum)"
if [ "$(cat "$folder/pins" 2>/dev/null)" != "$pins" ]; then
  install_packages 2>&1 </dev/null | cat
  echo "$pins" >"$folder/pins"
fi
cp "$root/tests/systems/ntfs_links.py" "$c/venv/Lib/site-packages/"
echo 'import ntfs_links' >"$c/venv/Lib/site-packages/ntfs_links.pth"
OTHER_PYTHON="$folder/python" "$@"
