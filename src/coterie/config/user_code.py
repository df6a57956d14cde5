"""The files of a job's code: finding them, comparing them between machines, and shipping them.

They are the modules that the job names, and the modules below its root that these import. They
are parsed, not run.
"""

from __future__ import annotations

import ast
import hashlib
import shutil
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path, PurePosixPath, PureWindowsPath
from typing import Any

from coterie.config.job import Job
from coterie.errors import JobError
from coterie.machine.files.file_names import stays_in_folder

MAX_SHIPPED_BYTES = 4 << 20  # of all files together
MAX_NAMED_FILES = 5  # in an error message
_shipped_folders: set[Path] = set()  # that this process has written


def changes_imports(job: Job) -> bool:
    """Return whether a job's code may change the import path, which defeats static checks."""
    words = ("sys.path", "sys.meta_path", "sys.modules", "addsitedir")
    return any(word in text for text in read_sources(job).values() for word in words)


def read_sources(job: Job) -> dict[str, str]:
    """Return the text of each file of the job's code, by its path below the job's root.

    >>> from coterie.config.job import TaskSpec
    >>> task = TaskSpec(model="math:pi", train="math:e", test="math:e")
    >>> read_sources(Job(name="x", task=task, optimizer="m:o", batch=1, until={"epochs": 1}))
    {}
    """
    root = Path(job.root)
    sources = dict[str, str]()
    pending = [call.partition(":")[0] for call in called_names(job)]
    if job.script is not None and (root / job.script.path).is_file():
        name = job.script.path
        sources[name] = (root / name).read_text(encoding="utf-8", errors="replace")
        pending += _imports(sources[name], PurePosixPath(name))
    return dict(sorted((sources | read_modules(root, pending)).items()))


def read_modules(root: Path, modules: Iterable[str]) -> dict[str, str]:
    """Return the text of each file below `root` that these modules consist of or import."""
    pending = list(modules)
    sources = dict[str, str]()
    while pending:
        for path in module_files(root, pending.pop()):
            name = path.relative_to(root).as_posix()
            if name not in sources:
                sources[name] = path.read_text(encoding="utf-8", errors="replace")
                pending += _imports(sources[name], PurePosixPath(name))
    return sources


def digests(files: Mapping[str, str]) -> dict[str, str]:
    """Return a digest of each file that does not depend on line endings.

    >>> digests({"net.py": "x = 1\\r\\n"}) == digests({"net.py": "x = 1\\n"})
    True
    """
    return {name: _digest(text) for name, text in files.items()}


def check_same_code(root: Path, expected_digests: Mapping[str, str]) -> None:
    """Raise JobError if files below `root` differ or are missing."""
    differing = [
        name for name, digest in expected_digests.items() if _digest_of(root, name) != digest
    ]
    if differing:
        more = len(differing) - MAX_NAMED_FILES
        named = ", ".join(differing[:MAX_NAMED_FILES]) + (f" and {more} more" if more > 0 else "")
        raise JobError(
            f"The code in {root} differs from the run's, or is missing: {named}. Copy the code "
            "here, name its folder with --root, or use --accept-code if the run was started with "
            "--ship or --invite, or by a pool."
        )


def write_sources(files: Mapping[str, str], folder: Path) -> None:
    """Write shipped files into an empty folder. Raise JobError for a path outside it."""
    if not files:
        raise JobError(
            "The run does not ship its code. Start it with `coterie up --ship`, or copy the code "
            "and remove --accept-code."
        )
    _shipped_folders.add(folder.resolve())
    for name, text in files.items():
        path = _checked_path(name)
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_text(text, encoding="utf-8", newline="")


def shipped_code_advice(job: Job) -> str:
    """Say what to do if a shipped script lacks files, or return "" if it is a local copy."""
    if job.script is None or Path(job.root).resolve() not in _shipped_folders:
        return ""
    return (
        f"This machine has received only {job.script.path} and the Python files that it imports "
        "from its own folder. If it needs other files, start the run with --input PATH, which "
        "also sends all of the project's code."
    )


def remove_sources(files: Mapping[str, str], folder: Path) -> None:
    """Remove shipped files, and also their folder unless the code has written into it."""
    for name in files:
        (folder / name).unlink(missing_ok=True)
    for cache in folder.rglob("__pycache__"):
        shutil.rmtree(cache, ignore_errors=True)
    for inner in sorted(folder.rglob("*"), reverse=True):
        if inner.is_dir() and not inner.is_symlink() and not any(inner.iterdir()):
            inner.rmdir()
    if any(folder.iterdir()):
        print(f"files that the run's code has written are kept in {folder}", flush=True)
    else:
        folder.rmdir()


def check_shippable(files: Mapping[str, str]) -> dict[str, str]:
    """Return the files, or raise JobError if they are too large to ship."""
    num_bytes = sum(map(len, files.values()))
    if num_bytes > MAX_SHIPPED_BYTES:
        raise JobError(
            f"The code is too large to ship: it has {num_bytes >> 20} MB, and the limit is "
            f"{MAX_SHIPPED_BYTES >> 20} MB. Copy it to the other machines instead."
        )
    return dict(files)


def called_names(job: Job) -> list[str]:
    """Return each distinct `module:function` that a job names.

    >>> from coterie.config.job import TaskSpec
    >>> task = TaskSpec(model="m:net", train="m:data", test="m:data", loss="torch.nn:MSELoss")
    >>> called_names(Job(name="x", task=task, optimizer="m:o", batch=1, until={"epochs": 1}))
    ['m:net', 'm:data', 'torch.nn:MSELoss', 'm:o']
    """
    return list(dict.fromkeys(_find_calls(job.model_dump())))


def _find_calls(part: Any) -> Iterator[str]:
    if isinstance(part, Mapping) and isinstance(part.get("call"), str):
        yield part["call"]
    if isinstance(part, Mapping | list | tuple):
        for inner in part.values() if isinstance(part, Mapping) else part:
            yield from _find_calls(inner)


def module_files(root: Path, module: str) -> Iterator[Path]:
    """Yield the files below `root` that run when a module is imported."""
    parts = module.split(".")
    for number in range(1, len(parts) + 1):
        base = root.joinpath(*parts[:number])
        yield from (p for p in (base.with_suffix(".py"), base / "__init__.py") if p.is_file())


def _imports(text: str, path: PurePosixPath) -> list[str]:
    """Return the modules that a file may import. A name imported from a package may be one."""
    try:
        nodes = list(ast.walk(ast.parse(text)))
    except SyntaxError, ValueError:
        return []  # written for another Python version
    package = path.parent.parts
    found: list[str] = []
    for node in nodes:
        if isinstance(node, ast.Import):
            found += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            above = package[: len(package) - node.level + 1] if node.level else ()
            module = ".".join((*above, *filter(None, [node.module])))
            found += [f"{module}.{a.name}".strip(".") for a in node.names] + [module]
    return [name for name in found if name]


def _digest(text: str) -> str:
    data = text.replace("\r\n", "\n").encode()
    return hashlib.sha256(data).hexdigest()


def _checked_path(name: str) -> PurePosixPath:
    """Return the relative path of a Python file, or raise JobError for any other name."""
    path = PurePosixPath(name)
    has_drive = any(PureWindowsPath(part).drive for part in path.parts)
    if not stays_in_folder(str(path)) or has_drive or "\\" in name or path.suffix != ".py":
        raise JobError(
            f"The run names the file {name!r:.80}, which is not a Python file inside its folder. "
            "Do not join this run."
        )
    return path


def _digest_of(root: Path, name: str) -> str | None:
    try:
        return _digest((root / _checked_path(name)).read_text(encoding="utf-8", errors="replace"))
    except OSError:
        return None  # No digest that a run sends can match this.
