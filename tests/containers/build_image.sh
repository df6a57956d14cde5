#!/bin/sh
# Builds localhost/coterie-test without an image registry; a second call rebuilds what has changed.
set -eu
base=${BASE:-localhost/coterie-test-base}
if [ -z "${BASE:-}" ] && ! podman image exists "$base"; then
    mkdir -p build
    mmdebstrap --variant=apt bookworm build/base.tar
    podman import build/base.tar "$base"
    rm build/base.tar
fi
# This stands in for Python's own image, on which the images of deployments are built.
printf 'FROM %s\nRUN apt-get update && apt-get install --yes python3-venv\n' "$base" |
    podman build --isolation chroot --tag localhost/coterie-test-python -
# This machine's pip knows its mirrors and certificates; that of the image does not.
python -m pip download --quiet --constraint constraints.txt --no-build-isolation \
    --python-version 3.11 --only-binary :all: --dest build/wheels setuptools '.[dashboard,demo]'
podman build --format docker --isolation chroot --tag localhost/coterie-test \
    --build-arg "BASE=$base" --volume "$PWD/build/wheels:/wheels:ro" \
    --build-arg PIP_NO_INDEX=1 --build-arg PIP_FIND_LINKS=/wheels .
