"""Finds the local code and the installed packages that a job may import.

The search errs towards too many, because a package that is absent can silently change a result.
"""

from __future__ import annotations

import re
import sys
import tomllib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Annotated

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from pydantic import BaseModel, ConfigDict, Field

from coterie.cluster.workspaces.interpreter import (
    Installed,
    Interpreter,
    distributions,
    is_site,
    probe,
)

# Each machine has its own builds of these, if it needs them at all.
MACHINES_OWN = re.compile(
    r"coterie|torch|pip|setuptools|uv|wheel|(pytorch-)?triton(-.+)?|(nvidia|cuda)-(?!ml-py).+"
)
TORCH_EXTENSIONS = ("torchvision", "torchaudio", "torchcodec", "xformers", "flash-attn")
# Libraries use these if they are present. Their extras cannot tell, since those list test tools.
COMPANIONS = {
    "datasets": "pillow soundfile zstandard",
    "gymnasium": "ale-py box2d box2d-py highway-env minigrid moviepy mujoco pygame pygame-ce",
    "jsonargparse": "docstring-parser omegaconf typeshed-client",
    "keras": "jax tensorboard tensorflow",
    "lightning": "jsonargparse tensorboard tensorboardx",
    "pandas": "openpyxl pyarrow",
    "pytorch-lightning": "jsonargparse tensorboard tensorboardx",
    "sentence-transformers": "datasets",
    "stable-baselines3": "tensorboard tqdm",
    "sumo-rl": "eclipse-sumo libsumo",
    "transformers": "accelerate peft pillow protobuf sentencepiece tensorboard tiktoken",
}
# A job that contains one of these words makes a library import the package.
KEYWORDS = {
    **dict.fromkeys(("BitsAndBytes", "_8bit", "paged_"), "bitsandbytes"),
    **{name: name for name in ("liger_kernel", "mlflow", "tensorboard", "wandb")},
}
CONFIGURATIONS = (".yaml", ".yml", ".json", ".toml", ".gin", ".cfg", ".ini")

_NAME = r"^[a-z0-9]+(-[a-z0-9]+)*$"
_VERSION = r"^[0-9][0-9A-Za-z.!+_]*$"
_IMPORT = re.compile(r"from +([\w.]+) +import\b|import +((?:[\w., ]|\\\r?\n)+)")
_QUOTED_TARGET = re.compile(r"""["'](\w+)[.:][A-Za-z_]""")
_RUN_BY_NAME = re.compile(r"""(?:import_module\(|__import__\(|-m\b)[\s"',\\]+(\w+)""")
_TARGET = re.compile(r"(?<![\w./-])(\w+)[.:][A-Za-z_]")
_REQUIREMENT = re.compile(r"(?m)^[ \t]*(\w[\w.-]*) *(?:\[(.*?)\])?")
_FOR_DEVELOPERS = re.compile(r"dev|doc|lint|test")

Name = Annotated[str, Field(pattern=_NAME)]
Version = Annotated[str, Field(pattern=_VERSION)]


class Packages(BaseModel):
    """What a job imports, as found on the submitter's machine."""

    model_config = ConfigDict(frozen=True)

    search_path: list[str] = []  # the folders through which local code is imported, in order
    outside: list[str] = []  # the local packages and modules that lie outside the project
    required: dict[Name, Version] = {}
    indirect: dict[Name, Version] = {}  # their dependencies, which may differ between systems
    private: list[Name] = []  # An index may have somebody else's package under these names.
    imports: list[Annotated[str, Field(pattern=r"^\w+$")]] = []  # to test an environment
    # The same with the extras that Coterie may use, for machines that can install them.
    with_extras: Packages | None = None


class _Mentions:
    """Collects names from text with patterns, because parsing thousands of files is too slow."""

    def __init__(self) -> None:
        self.imports: set[str] = set()
        self.targets: set[str] = set()  # names that may be modules
        self.commands: set[str] = set()
        self.declared: list[str] = []

    def add_text(self, text: str, suffix: str) -> None:
        for source, names in _IMPORT.findall(text):
            self.imports.update(re.findall(r"(?:^|,)[\s\\]*(\w+)", source or names))
        self.targets.update((_QUOTED_TARGET if suffix == ".py" else _TARGET).findall(text))
        self.targets.update(
            _RUN_BY_NAME.findall(text), (KEYWORDS[k] for k in KEYWORDS if k in text)
        )
        if suffix not in (".py", *CONFIGURATIONS):
            self.commands.update(re.findall(r"[\w.-]+", re.sub(r"(?m)^ *#.*", "", text)))

    def add_file(self, file: Path) -> None:
        with suppress(OSError, tomllib.TOMLDecodeError):
            text = file.read_text("utf-8-sig", errors="replace")
            if file.name == "pyproject.toml":
                table = tomllib.loads(text).get("project", {})
                self.declared += table.get("dependencies", [])
                for extra, lines in table.get("optional-dependencies", {}).items():
                    self.declared += [] if _FOR_DEVELOPERS.search(extra) else lines
            elif file.match("*requirements*.txt") or file.match("requirements/*.txt"):
                self.declared += [] if _FOR_DEVELOPERS.search(file.name) else [text]
            else:
                self.add_text(text, file.suffix)
                if block := re.search(r"# /// script\n((?:#.*\n)+?)# ///", text):
                    table = tomllib.loads(re.sub(r"(?m)^#", "", block[1]))
                    self.declared += table.get("dependencies", [])


def find_packages(
    python: str, project: Path, files: Sequence[Path], words: Sequence[str]
) -> Packages:
    """Return what a job's files and command line may import with the interpreter `python`."""
    interpreter = probe(python)
    installed = distributions(interpreter.path)
    mentions = _Mentions()
    mentions.add_text(" ".join(words), "")
    mentions.targets.update(filter(str.isidentifier, words))
    for file in files:
        mentions.add_file(project / file)
    commands = {n for n, d in installed.items() if mentions.commands & {s.stem for s in d.scripts}}
    for name in commands:
        scripts = installed[name].info.entry_points.select(group="console_scripts")
        mentions.targets.update(each.module.partition(".")[0] for each in scripts)
    roots, local = _find_local_code(interpreter, installed, project.resolve(), mentions)

    modules = (mentions.imports | mentions.targets) - {*local.values()} - sys.stdlib_module_names
    modules |= {f"{name}_plugins" for name in modules}  # as Hydra finds its plugins
    named = {name for name, each in installed.items() if each.modules & modules}
    # The code of editable installs travels with the job, but their commands do not.
    urls = {folder.as_uri() for root in roots for folder in (root, *root.parents)}
    frozen = {n for n, d in installed.items() if d.url in urls or d.modules <= {*local.values()}}
    frozen = {n for n in frozen - commands - named if installed[n].is_editable}
    required, reached = _follow([*named, *commands, *frozen, *mentions.declared], installed, frozen)
    private = {n for n in reached if installed[n].url or "+" in installed[n].version}
    private |= {n for n in reached if not re.match(_VERSION, installed[n].version)}
    required = (required | private | reached & {*TORCH_EXTENSIONS}) - frozen
    versions = {n: installed[n].version for n in sorted(reached - frozen)}
    versions = {n: v if re.match(_VERSION, v) else "0" for n, v in versions.items()}
    provided = {module for name in required for module in installed[name].modules}
    return Packages(
        search_path=[str(root) for root in roots],
        outside=sorted(str(path) for path in local if not path.is_relative_to(project.resolve())),
        required={name: version for name, version in versions.items() if name in required},
        indirect={name: version for name, version in versions.items() if name not in required},
        private=sorted(private),
        imports=sorted({*provided, "torch"} & modules & {*mentions.imports, *words}),
    )


def add_extras(packages: Packages, python: str, modules: Sequence[str]) -> Packages:
    """Let machines also install those of these modules that the interpreter `python` has."""
    if not modules:
        return packages
    extras = find_packages(python, Path.cwd(), [], modules)
    values = {
        "required": extras.required | packages.required,
        "indirect": extras.indirect | packages.indirect,
        "private": sorted({*extras.private, *packages.private}),
    }
    return packages.model_copy(update={"with_extras": packages.model_copy(update=values)})


def _find_local_code(
    interpreter: Interpreter, installed: dict[str, Installed], project: Path, mentions: _Mentions
) -> tuple[list[Path], dict[Path, str]]:
    """Return the search path and the modules on it, and add what those outside mention."""
    taken = {module for d in installed.values() if not d.is_editable for module in d.modules}
    offers: list[tuple[Path, Path, str]] = []  # a root, a module's location, and its name
    roots = []
    is_after_site = False
    for root in map(Path, interpreter.path):
        if is_site(root):
            is_after_site = True
        elif not (root / "coterie" / "__init__.py").exists():
            roots.append(root)
            for path in root.glob("*"):
                name = path.name.partition(".")[0]
                is_regular = path.suffix in (".py", ".so", ".pyd") or any(path.glob("__init__.py"))
                is_hidden = name in taken and (is_after_site or not is_regular)
                if not is_hidden and (is_regular or (path.name == name and path.is_dir())):
                    offers.append((root, path, name))
    for name, location in interpreter.editable_modules.items():
        path, parts = Path(location).resolve(), tuple(name.split("."))
        if name != "coterie" and path.with_suffix("").parts[-len(parts) :] == parts:
            roots.append(path.parents[len(parts) - 1])
            offers.append((roots[-1], path if path.is_dir() else path.with_suffix(".py"), parts[0]))

    used = {root for root in roots if root.is_relative_to(project)}
    local: dict[Path, str] = {}
    seen = set(sys.stdlib_module_names)
    while names := (mentions.imports | mentions.targets) - seen:
        seen |= names
        for root, path, name in (offer for offer in offers if offer[2] in names):
            is_inside = path.is_relative_to(project)
            if is_inside or path.is_file() or any(path.rglob("*.py")):
                used.add(root)
                local[path] = name
                for file in () if is_inside else (path, *path.rglob("*")):
                    if file.suffix in (".py", ".yaml", ".yml"):
                        mentions.add_file(file)
    return [root for root in dict.fromkeys(roots) if root in used], local


def _follow(
    declared: Iterable[str], installed: dict[str, Installed], frozen: set[str]
) -> tuple[set[str], set[str]]:
    """Return the distributions to ask an installer for, and all that they depend on."""
    pending = [(name, extras, True) for name, extras in _REQUIREMENT.findall("\n".join(declared))]
    required: set[str] = set()
    seen: set[tuple[str, str]] = set()
    while pending:
        given, extras, is_required = pending.pop()
        name = canonicalize_name(given)
        if name not in installed or MACHINES_OWN.fullmatch(name):
            continue
        if is_required:
            required.add(name)
        if (name, extras) not in seen:
            seen.add((name, extras))
            pending += [(each, "", True) for each in COMPANIONS.get(name, "").split()]
            for each in dependencies(installed[name], extras):
                is_extra = is_required and "extra" in str(each.marker)
                pending.append((each.name, ",".join(each.extras), is_extra or name in frozen))
    return required, {name for name, _ in seen}


def dependencies(package: Installed, extras: str = "") -> Iterator[Requirement]:
    """Yield what a distribution requires on this system, with some comma-separated extras."""
    for line in re.findall(r"\nRequires-Dist: (.+)", package.read("METADATA")):
        if extras or "extra ==" not in line:
            with suppress(ValueError):
                found = Requirement(line)
                settings = ({"extra": extra.strip()} for extra in extras.split(","))
                if not found.marker or any(map(found.marker.evaluate, settings)):
                    yield found


def other_versions(
    wanted: Mapping[str, str], used: Mapping[str, str]
) -> tuple[list[str], list[str]]:
    """Describe how a machine's versions differ from those of the submission.

    Returns:
        The differences in Python and PyTorch, of which each machine has its own build, and those
        in the packages that a machine could install.

    >>> other_versions({"python": "3.14.2", "torch": "2.9", "numpy": "2.6"},
    ...                {"python": "3.15.1", "torch": "2.9+cpu", "numpy": "2.3"})
    (['python 3.15.1 instead of 3.14.2'], ['numpy 2.3 instead of 2.6'])
    """

    def release(name: str, version: str) -> list[str]:
        return version.partition("+")[0].split(".")[: 2 if name == "python" else None]

    of_machine: list[str] = []
    of_job: list[str] = []
    for name, version in wanted.items():
        if name in used and version != "0" and release(name, used[name]) != release(name, version):
            is_own = name in ("python", *TORCH_EXTENSIONS) or MACHINES_OWN.fullmatch(name)
            (of_machine if is_own else of_job).append(f"{name} {used[name]} instead of {version}")
    return of_machine, of_job
