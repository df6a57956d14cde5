"""Chooses the PyTorch build and the packages of an image, in the versions of this environment."""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement

from coterie.cluster.workspaces.packages import find_packages
from coterie.config.hub_specs import HubSpec
from coterie.config.installed import (
    EXTRAS,
    INDEPENDENT_EXTRAS,
    needs_other_python,
    require_package,
    requirements_of,
    task_extras,
)
from coterie.config.job import Job
from coterie.config.user_code import called_names

TORCH_INDEX = "https://download.pytorch.org/whl"
TORCH_PACKAGES = ("torch", "torchaudio", "torchvision")  # Their builds must match.


@dataclass(frozen=True)
class Environment:
    """What an image installs besides Coterie."""

    python: str
    torch: Sequence[str]
    torch_build: str  # such as cpu or cu128, or "" for the default build, which uses CUDA
    extras: Sequence[str]
    requirements: Sequence[str]
    omitted: Sequence[str]  # An index may have somebody else's package under these names.

    def describe(self) -> Iterator[str]:
        """Say what is installed, and why."""
        build = "CPUs, as there is no --gpu" if self.torch_build == "cpu" else "CUDA (--gpu)"
        yield (
            f"Packages: the image gets PyTorch for {build}. image/requirements.txt lists the "
            f"needed extras ({', '.join(self.extras) or 'none'}) and those packages of this "
            "environment that your code imports."
        )
        if self.omitted:
            yield (
                "Warning: the image lacks the packages that you have not installed from an index "
                f"({', '.join(self.omitted)}). Add them in image/Containerfile.base."
            )


def find_environment(
    job: Job | None, root: Path, files: Collection[str], extras: Collection[str], on_gpu: bool
) -> Environment:
    """Return the environment for a job, for the code in `files`, and for some further extras."""
    chosen = {*extras, *(_job_extras(job) if job else ())}
    wanted = [
        each for each in map(Requirement, metadata.requires("coterie") or ()) if not each.marker
    ]
    modules = [*task_extras(job), *job.track] if job else []
    needed = [*modules, *chosen & {"ray"}, *(job.privacy.packages if job and job.privacy else ())]
    for module in filter(needs_other_python, needed):  # The image gets this version of Python.
        require_package(module, "the image")
    for module in modules:
        name, extra = EXTRAS.get(module, (module, ""))
        if extra and extra not in INDEPENDENT_EXTRAS:
            chosen.add(extra)
        else:
            wanted.append(Requirement(name))
    wanted += [each for extra in sorted(chosen) for each in requirements_of(extra)]
    declared = [Path("requirements.txt"), Path("pyproject.toml")] if job and job.script else []
    words = [*modules, *(called_names(job) if job else ())]
    found = find_packages(sys.executable, root, [*map(Path, files), *declared], words)
    lines = {n: f"{n}=={version.partition('+')[0]}" for n, version in found.required.items()}
    lines |= {each.name: _pinned(each) for each in wanted}
    torch = [lines.pop(name) for name in TORCH_PACKAGES if name in lines]
    private = [name for name in found.private if name in lines]
    own_build = metadata.version("torch").partition("+")[2]
    cuda_build = own_build if own_build.startswith("cu") else ""
    return Environment(
        python=f"{sys.version_info.major}.{sys.version_info.minor}",
        torch=torch,
        torch_build=cuda_build if on_gpu else "cpu",
        extras=sorted(chosen),
        requirements=[lines[name] for name in sorted(lines) if name not in private],
        omitted=[*private, *found.outside],
    )


def _job_extras(job: Job) -> Iterator[str]:
    if job.task is not None and job.task.kind == "table":
        yield from ("tables", "hub")
    if job.task is not None and job.task.kind == "images":
        yield "hub"
    if isinstance(job.task, HubSpec):
        yield "tasks"
    if job.privacy is not None:
        yield "privacy"


def _pinned(requirement: Requirement) -> str:
    try:
        version = metadata.version(requirement.name).partition("+")[0]
    except metadata.PackageNotFoundError:
        return str(requirement)
    if version not in requirement.specifier:
        return str(requirement)
    extras = f"[{','.join(sorted(requirement.extras))}]" if requirement.extras else ""
    return f"{requirement.name}{extras}=={version}"
