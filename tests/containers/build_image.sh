#!/bin/sh
# Builds localhost/coterie-test without an image registry; a second call rebuilds what has changed.
set -eu
version=$(cat .python-version)
base=localhost/coterie-test-python:$version
# Debian with conda-forge's Python stands in for Python's own image, unless BASE names that image.
if [ -n "${BASE:-}" ]; then
    podman tag "$BASE" "$base"
elif ! podman image exists "$base"; then
    mkdir -p build
    rm -rf build/python
    micromamba create --quiet --yes --prefix "$PWD/build/python" -c conda-forge "python=$version"
    mmdebstrap --variant=apt --customize-hook='sync-in build/python /usr/local' bookworm build/base.tar
    podman import build/base.tar "$base"
    rm -r build/base.tar build/python
fi
# This machine's pip knows its mirrors and certificates; that of the image does not.
python -m pip download --quiet --constraint constraints.txt --no-build-isolation \
    --python-version "$version" --only-binary :all: --dest build/wheels setuptools '.[dashboard,demo]'
podman build --format docker --isolation chroot --tag localhost/coterie-test \
    --build-arg "BASE=$base" --volume "$PWD/build/wheels:/wheels:ro" \
    --build-arg PIP_NO_INDEX=1 --build-arg PIP_FIND_LINKS=/wheels .
