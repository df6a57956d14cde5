"""Generates the files of an image with Coterie and the user's code or weights, but no keys."""

from __future__ import annotations

import json
import os
import re
import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import coterie
from coterie.cluster.transport.control.key_files import COORDINATOR_KEY_FILE
from coterie.deploy.kubernetes.conventions import CODE, USER_ID
from coterie.deploy.kubernetes.environment import TORCH_INDEX, Environment
from coterie.deploy.output_folder import RECORD_FILE
from coterie.runs.folder.find_run import EVENTS_FILE

# These files mark the folders of deployments, runs, keys and virtual environments.
MARKERS = (RECORD_FILE, EVENTS_FILE, COORDINATOR_KEY_FILE, "pyvenv.cfg")
BASE_FILE = "Containerfile.base"
SYSTEM_PACKAGES = ("tini", "wget")
TRITON_PACKAGES = ("gcc", "libc6-dev")  # Python's image already has Python's headers.
BASE = """\
ARG PYTHON=python:{python}-slim
FROM ${{PYTHON}}
# KubeRay's probes call wget. On a GPU, Triton needs a C compiler.
RUN apt-get update \\
 && apt-get install --yes --no-install-recommends {system_packages} \\
 && rm -rf /var/lib/apt/lists/* \\
 && groupadd --gid {user} coterie \\
 && useradd --uid {user} --gid {user} --no-create-home --home-dir /tmp coterie \\
 && install --directory --owner coterie --group coterie /app /keys /runs \\
 && python3 -m venv /opt/coterie
ENV PATH=/opt/coterie/bin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin PIP_NO_CACHE_DIR=1
ARG PIP_INDEX_URL
ARG PIP_FIND_LINKS
ARG PIP_NO_INDEX
ARG TORCH_INDEX={torch_index}
RUN pip install --no-deps ${{TORCH_INDEX:+--index-url $TORCH_INDEX}} {torch}
COPY requirements.txt /source/
RUN pip install {torch} --requirement /source/requirements.txt
COPY pyproject.toml /source/
COPY --from=coterie . /source/coterie/
RUN pip install /source && rm -rf /source
ENV HOME=/tmp PYTHONUNBUFFERED=1 COTERIE_HEALTH_FILE=/tmp/coterie-alive
ENV NVIDIA_DRIVER_CAPABILITIES=compute,utility LD_LIBRARY_PATH=/usr/local/nvidia/lib64
USER {user}:{user}
WORKDIR /app
ENTRYPOINT ["tini", "--", "coterie"]
"""
PROJECT = """\
# The image gets the same Coterie that has written the manifests.
[project]
name = "coterie"
version = "{version}"
scripts.coterie = "coterie.cli:main"

[tool.setuptools]
packages = ["coterie"]
package-data.coterie = ["**/*"]
exclude-package-data.coterie = ["*.pyc"]
"""


@dataclass(frozen=True)
class BuildContext:
    """A local folder, the paths to copy from it, and their target in the image."""

    name: str
    folder: Path
    paths: Sequence[Path]
    target: str
    rewritten: Mapping[str, str] = field(default_factory=dict)  # replaces these files' texts
    omitted_links: Sequence[Path] = ()


@dataclass(frozen=True)
class Image:
    """The packages and the folders that an image contains."""

    base: str  # the name of the local image that has only the packages
    environment: Environment
    contexts: Sequence[BuildContext]

    def describe(self) -> Iterator[str]:
        """Say what the image contains."""
        yield from self.environment.describe()
        for folder in (each.folder for each in self.contexts if each.target == CODE):
            yield (
                f"Files: the image gets everything in {folder}, except for hidden files, *.key "
                "files, runs, deployments and virtual environments."
            )

    def files(self) -> dict[str, str]:
        """Return the Containerfiles and the files that they copy, by name."""
        build = self.environment.torch_build
        packages = SYSTEM_PACKAGES if build == "cpu" else SYSTEM_PACKAGES + TRITON_PACKAGES
        base = BASE.format(
            system_packages=" ".join(packages),
            python=self.environment.python,
            user=USER_ID,
            torch=shlex.join(self.environment.torch),
            torch_index=f"{TORCH_INDEX}/{build}" if build else "",
        )
        copies = [line for each in self.contexts for line in _copy_lines(each)]
        return {
            BASE_FILE: base,
            "Containerfile": "".join(["ARG BASE=coterie\n", "FROM ${BASE}\n", *copies]),
            "requirements.txt": "".join(f"{line}\n" for line in self.environment.requirements),
            "pyproject.toml": PROJECT.format(version=coterie.__version__),
            **{name: text for each in self.contexts for name, text in each.rewritten.items()},
        }

    def build_commands(self, tag: str, folder: str) -> Iterator[str]:
        """Yield the commands that build the image from its files in `folder`."""
        source = f"--build-context=coterie={Path(coterie.__file__).parent}"
        file = f"--file={folder}/{BASE_FILE}"
        yield shlex.join(["podman", "build", source, file, "-t", self.base, folder])
        folders = {}
        for context in self.contexts:
            folders[context.name] = context.folder
            folders |= {name: path for path, name in _linked_folders(context).items()}
        options = [f"--build-context={name}={path}" for name, path in folders.items()]
        options.append(f"--build-arg=BASE={self.base}")
        yield shlex.join(["podman", "build", *options, "-t", tag, folder])


def public_paths(folder: Path, excluded: Collection[Path] = ()) -> list[Path]:
    """Cover a folder with the fewest paths, omitting hidden files, keys, runs and deployments."""
    paths = []
    for path in sorted(folder.iterdir()):
        if path in excluded or _is_private(path):
            continue
        if path.is_symlink() or not path.is_dir():
            paths.append(path)
        else:
            inner = public_paths(path, excluded)
            will_hold_keys = any(path in each.parents for each in excluded)
            is_whole = set(inner) == set(path.iterdir()) - {path / "__pycache__"}
            has_links = any(each.is_symlink() for each in inner)
            paths += [path] if is_whole and not (will_hold_keys or has_links) else inner
    return paths


def other_files(root: Path, known: Collection[Path]) -> list[str]:
    """Name the possible inputs in a project, apart from `known`. Other folders count as a whole."""
    paths = {path.parent.resolve() / path.name for path in known}
    folders = {root, *(each for path in paths for each in path.parents if root in each.parents)}
    others = {path for folder in folders for path in folder.glob("*")} - paths - folders
    inputs = (p for p in others if p.suffix not in (".py", ".md") and not _is_private(p))
    return sorted(path.relative_to(root).as_posix() for path in inputs)


def _is_private(path: Path) -> bool:
    if path.name.startswith((".", "__pycache__")) or path.suffix == ".key":
        return True
    return path.is_dir() and any(os.path.exists(path / marker) for marker in MARKERS)


def _linked_folders(context: BuildContext) -> dict[Path, str]:
    """Name the folders to which links lead, as in the Hub's cache. COPY cannot leave a context."""
    folders = dict.fromkeys(path.resolve().parent for path in context.paths if path.is_symlink())
    return {folder: f"{context.name}-{number}" for number, folder in enumerate(folders, 1)}


def _copy_lines(context: BuildContext) -> Iterator[str]:
    linked = _linked_folders(context)
    by_folder: dict[Path, list[str]] = {}
    for path in context.paths:
        inner = path.relative_to(context.folder)
        if path.is_symlink():
            real = path.resolve()
            yield _copy_line(
                linked[real.parent], [real.name], f"{context.target}/{inner.as_posix()}"
            )
        else:
            folder = inner if path.is_dir() else inner.parent
            by_folder.setdefault(folder, []).append(inner.as_posix())
    for folder, sources in by_folder.items():
        yield _copy_line(context.name, sources, f"{Path(context.target, folder).as_posix()}/")
    if context.rewritten:
        yield _copy_line("", [*context.rewritten], f"{context.target}/")


def _copy_line(context: str, sources: Sequence[str], target: str) -> str:
    literals = [re.sub(r"[*?[]", r"[\g<0>]", each) for each in sources]  # Sources are patterns.
    words = [re.sub(r"""[$'"\\]""", r"\\\g<0>", word) for word in (*literals, target)]
    origin = f"--from={context} " if context else ""
    return f"COPY {origin}--chown={USER_ID}:{USER_ID} {json.dumps(words)}\n"
