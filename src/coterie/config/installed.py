"""Checks, made before a run starts, that the packages that a job imports are installed."""

from __future__ import annotations

import ast
import difflib
import importlib.metadata
import importlib.util
import pkgutil
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from coterie.config.job import Job
from coterie.config.task_section import PretrainedSpec
from coterie.config.trackers import TRACKERS, tracker_names
from coterie.config.user_code import called_names, changes_imports, read_sources
from coterie.errors import JobError

if TYPE_CHECKING:
    from packaging.requirements import Requirement

# For each import name: the name on PyPI, and the extra of Coterie that installs it.
EXTRAS: dict[str, tuple[str, str]] = {
    "Crypto": ("pycryptodome", "privacy"),
    "PIL": ("pillow", "images"),
    "accelerate": ("accelerate", "libraries"),
    "av": ("av", "tasks"),
    "jiwer": ("jiwer", "tasks"),
    "pycocotools": ("pycocotools", "tasks"),
    "sacrebleu": ("sacrebleu", "tasks"),
    "celpy": ("cel-python", "deploy"),
    "confluent_kafka": ("confluent-kafka", "kafka"),
    "cryptography": ("cryptography", "privacy"),
    "datasets": ("datasets", "libraries"),
    "fastapi": ("fastapi", "ray"),
    "dp_accounting": ("dp-accounting", "privacy"),
    "flwr": ("flwr", "flower"),
    "google.protobuf": ("protobuf", "grpc"),
    "grpc": ("grpcio", "grpc"),
    "gymnasium": ("gymnasium", "rl"),
    "huggingface_hub": ("huggingface-hub", "hub"),
    "jsonschema": ("jsonschema", "llm"),
    "keras": ("keras", "libraries"),
    "kubernetes_validate": ("kubernetes-validate", "deploy"),
    "lightning": ("lightning", "libraries"),
    "llguidance": ("llguidance", "llm"),
    "matplotlib": ("matplotlib", "plots"),
    "peft": ("peft", "llm"),
    "bitsandbytes": ("bitsandbytes", "quantize"),
    "onnxruntime": ("onnxruntime", "onnx"),
    "onnxscript": ("onnxscript", "onnx"),
    "openpyxl": ("openpyxl", "tables"),
    "optuna": ("optuna", "sweeps"),
    "orjson": ("orjson", "serve"),
    "prometheus_client": ("prometheus-client", "serve"),
    "pyarrow": ("pyarrow", "parquet"),
    "python_multipart": ("python-multipart", "serve"),
    "ray": ("ray", "ray"),
    "sklearn": ("scikit-learn", "demo"),
    "starlette": ("starlette", "dashboard"),
    "transformers": ("transformers", "llm"),
    "trl": ("trl", "libraries"),
    "uvicorn": ("uvicorn", "serve"),
    "zttp": ("zttp", "serve"),
    **{name: (name, "track") for name in TRACKERS},
}
INDEPENDENT_EXTRAS = ("libraries", "tasks", "track")  # Each of their packages works alone.
NEED_PYTHON_3_14 = ("dp_accounting", "keras", "onnxruntime", "ray")  # as in pyproject.toml
# Coterie can be installed without their extra, beside a library that holds them at older versions.
BOUNDED_PACKAGES = ("peft", "transformers")
REPLICA_PACKAGES = ("orjson", "prometheus_client", "python_multipart")
HUB_MODEL_EXTRAS = ("transformers", "av", "gguf", "jsonschema", "llguidance", "llvmlite")


def check_installed(job: Job) -> None:
    """Raise JobError if the agents on this machine need a package that is not installed."""
    installed_trackers(job.track)
    if job.agents.local == 0 or job.engine.kind == "ray":
        return
    if job.task is not None and job.task.kind == "table":
        require_package("sklearn", "a table task", "tables")
    for package, user in needed_packages(job):
        require_package(package, user)
    for package, file in _imported_packages(job):
        if not _is_installed(package):
            require_package(package, file, remedy=install_advice(package))


def installed_trackers(given: object) -> list[str]:
    """Return the trackers in a list or string. Raise JobError if one is unknown or missing."""
    names: list[str] = [*tracker_names(given)]
    for name in names:
        require_package(name, "track")
    return names


def require_package(package: str, user: str, extra: str = "", remedy: str = "") -> None:
    """Raise JobError if a package is not installed, or is too old. `user` names what needs it.

    `extra` is the extra whose packages to recommend, if several of them include this package.
    """
    if _is_installed(package):
        if package in BOUNDED_PACKAGES:
            _require_supported_version(package, user)
        return
    name, _ = EXTRAS.get(package, (package, ""))
    remedy = remedy or install_remedy(package, extra)
    raise JobError(f"The package {name} is not installed, but {user} needs it. {remedy}")


def _require_supported_version(package: str, user: str) -> None:
    name, extra = EXTRAS[package]
    with suppress(importlib.metadata.PackageNotFoundError):
        version = importlib.metadata.version(name)
        for each in requirements_of(extra):
            if each.name == name and not each.specifier.contains(version, prereleases=True):
                raise JobError(
                    f"The package {name} has the version {version}, but {user} needs {each}. If "
                    "another library needs that version, use a separate environment with the extra "
                    f"`{extra}`. Otherwise, upgrade it with: {install_command(package)}"
                )


def needs_other_python(package: str) -> bool:
    """Return whether a package, or one that it depends on, has no wheels for this Python."""
    return package in NEED_PYTHON_3_14 and sys.version_info >= (3, 15)


def install_remedy(package: str, extra: str = "") -> str:
    """Say how to get one of the optional packages."""
    if needs_other_python(package):
        return (
            "It cannot be installed for this version of Python. Use Python 3.14, and install "
            f"Coterie there with the extra `{EXTRAS[package][1]}`."
        )
    return f"Install it with: {install_command(package, extra)}"


def install_command(package: str, extra: str = "") -> str:
    """Return a pip command for a package and any missing packages of the same optional feature.

    It never names Coterie itself, because that name on PyPI is not ours.
    """
    name, usual_extra = EXTRAS.get(package, (package, ""))
    extra = extra or usual_extra
    wanted = {name: name}
    for each in requirements_of(extra):
        is_missing = each.extras or not any(importlib.metadata.distributions(name=each.name))
        if each.name == name or (is_missing and extra not in INDEPENDENT_EXTRAS):
            wanted[each.name] = f'"{each}"'  # cmd.exe does not accept single quotes.
    return f"pip install {' '.join(wanted.values())}"


def requirements_of(extra: str) -> Iterator[Requirement]:
    """Yield the packages of one of Coterie's extras."""
    from packaging.requirements import Requirement

    with suppress(importlib.metadata.PackageNotFoundError):
        for each in map(Requirement, importlib.metadata.requires("coterie") or ()):
            if not (each.marker and each.marker.evaluate({"extra": extra})):
                continue
            each.marker = None
            if each.name == "coterie":
                for included in sorted(each.extras):
                    yield from requirements_of(included)
            else:
                yield each


def _is_installed(package: str) -> bool:
    if (parent := package.rpartition(".")[0]) and not _is_installed(parent):
        return False
    return package in sys.modules or importlib.util.find_spec(package) is not None


def install_advice(module: str) -> str:
    """Say how to get a module that a user imports. Anyone may own the package of that name."""
    if module in EXTRAS:
        return install_remedy(module)
    advice = (
        "If the module is yours, add the folder that contains it to PYTHONPATH. Otherwise, install "
        f"the library that provides it for {sys.executable}."
    )
    # The packages' metadata would check each installed file, which takes minutes in a rank.
    folders = [each for each in sys.path if each.endswith("-packages")]
    installed = {each.name for each in pkgutil.iter_modules(folders)}
    for known in (installed, sys.stdlib_module_names):
        similar = difflib.get_close_matches(module, known, n=1, cutoff=0.75)
        if similar and not module.startswith(f"{similar[0]}.") and similar != [module]:
            return f"Did you mean {similar[0]}? {advice}"
    return advice


def needed_packages(job: Job) -> Iterator[tuple[str, str]]:
    """Yield each package that a job needs, together with what needs it."""
    if any(call.startswith("coterie.tasks.digits:") for call in called_names(job)):
        yield "sklearn", "coterie.tasks.digits"
    if job.task is not None:
        yield from job.task.needed_packages.items()
    if job.knowledge is not None and job.knowledge.store and job.agents.num_requested != 1:
        yield "confluent_kafka", "knowledge.store"


def task_extras(job: Job) -> Iterator[str]:
    """Yield the optional packages that Coterie may import in order to build a job's task."""
    yield from (package for package, _ in needed_packages(job))
    if job.task is None:
        return
    for spec in (job.task, *job.task.subtasks.values()):
        yield from spec.optional_packages
    if isinstance(job.task, PretrainedSpec) and (name := job.task.pretrained):
        yield "timm" if name.rpartition("/")[0] in ("", "timm") else "transformers"


def _imported_packages(job: Job) -> Iterator[tuple[str, str]]:
    """Yield each package that the modules of a task import, together with the importing file."""
    if job.script is not None or changes_imports(job):  # Only running a script shows its imports.
        return
    for file, text in read_sources(job).items():
        try:
            body = ast.parse(text).body
        except SyntaxError, ValueError:  # reported with its line when it is imported
            continue
        for package in dict.fromkeys(name for node in body for name in _imported(node)):
            folders = (Path(job.root), Path(job.root, file).parent)
            if not any((f / package).is_dir() or (f / f"{package}.py").exists() for f in folders):
                yield package, file


def _imported(node: ast.stmt) -> list[str]:
    """Return the packages that a top-level statement imports unconditionally."""
    if getattr(node, "is_lazy", False):  # Python 3.15 imports it only if it is used.
        return []
    if isinstance(node, ast.Import):
        return [alias.name.partition(".")[0] for alias in node.names]
    if isinstance(node, ast.ImportFrom) and not node.level and node.module:
        return [node.module.partition(".")[0]]
    return []
