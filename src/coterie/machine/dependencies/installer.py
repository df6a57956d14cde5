"""Adds packages to a virtual environment, from the indexes that this machine's settings name.

pip and uv ignore each other's settings, so the settings decide which of them runs. This module
needs only the standard library, because `pool add` uses it to install Coterie's dependencies.
"""

from __future__ import annotations

import importlib.util
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path

from coterie.machine.dependencies.index_settings import (
    PIP_FILE,
    Effect,
    Setting,
    pip_setting,
    uv_setting,
)
from coterie.machine.processes.python_command import module_command

PYTHON = "Scripts/python.exe" if os.name == "nt" else "bin/python"
# The PATH of an SSH session or a service usually lacks these folders.
UV_FOLDERS = ("~/.local/bin", "~/.cargo/bin", "/opt/homebrew/bin", "/usr/local/bin")
PIP_OPTIONS = (
    "--disable-pip-version-check",
    "--no-compile",
    "--no-input",
    "--no-user",
    "--prefer-binary",
    "--retries=1",
)
MAX_REASON_CHARS = 300

Run = Callable[[Sequence[str], Mapping[str, str]], None]


class InstallError(Exception):
    """Packages could not be installed. The message has no final period."""


def failure_reason(output: str) -> str:
    """Return the line of a failed command's output that names the cause.

    >>> failure_reason("Resolving\\nERROR: No matching distribution.\\nhint: Try again.")
    'ERROR: No matching distribution'
    """
    for line in reversed(output.splitlines()):
        if line.strip() and "hint:" not in line and "for help" not in line:
            return line.strip(" .╰─▶")[:MAX_REASON_CHARS]
    return ""


def run_to_end(command: Sequence[str], variables: Mapping[str, str]) -> None:
    """Run a command, and raise InstallError if it fails."""
    result = subprocess.run(command, env=variables, input=b"", capture_output=True)
    if result.returncode:
        reason = failure_reason(result.stderr.decode(errors="replace"))
        raise InstallError(reason or f"The installer ended with code {result.returncode}")


def prefers_uv(pip: Setting, uv: Setting, has_pip: bool, has_uv: bool) -> bool:
    """Choose the installer whose settings have the greater effect, or else uv, which is faster.

    Raises:
        InstallError: That installer is missing, and the other one would ask different indexes.
    """
    if has_pip and has_uv:
        return uv.effect >= pip.effect
    if has_pip:
        _check_replacement(uv, pip, missing="uv", present="pip")
        return False
    if has_uv:
        _check_replacement(pip, uv, missing="pip", present="uv")
        return True
    raise InstallError(f"{sys.executable} has no pip. Install pip or uv")


def _check_replacement(ignored: Setting, used: Setting, missing: str, present: str) -> None:
    if ignored.effect >= Effect.ADDS_INDEX and ignored.effect > used.effect:
        raise InstallError(
            f"{ignored.origin} says where {missing} finds packages, but {missing} is not "
            f"installed. Install {missing}, or give {present} the same setting"
        )


@dataclass(frozen=True)
class Installer:
    """Installs into a virtual environment that also imports this interpreter's packages.

    Attributes:
        folder: The absolute path of the virtual environment.
        base_sites: The folders of this interpreter that it imports from. They never change.
        variables: This machine's environment variables, with those that the user has passed.
        run: Runs a command with these variables, and raises InstallError if it fails.
        cache: The folder for downloads, if the installer should not use its own.
    """

    folder: Path
    base_sites: list[str]
    variables: Mapping[str, str]
    run: Run = run_to_end
    cache: Path | None = None

    def install(self, requirements: Sequence[str], constraints: Sequence[str] = ()) -> None:
        """Add the requirements that the base does not satisfy, or raise InstallError."""
        pip_is_installed = any(metadata.distributions(name="pip", path=self.base_sites))
        has_pip = pip_is_installed or importlib.util.find_spec("ensurepip") is not None
        uv = self._find_uv()
        settings = pip_setting(self.variables), uv_setting(self.variables, self.folder)
        uses_uv = prefers_uv(*settings, has_pip=has_pip, has_uv=bool(uv))

        python = str(self.folder / PYTHON)
        variables = {**self.variables, "PYTHONPATH": "", "UV_NO_WRAP": "1"}
        constraints_file = self.folder / "constraints.txt"
        constraints_file.write_text("\n".join(constraints), "utf-8")
        arguments = ["install", "--quiet", *requirements]
        if self.cache:
            arguments += ["--cache-dir", str(self.cache)]
        if uses_uv:
            # uv splits the path of a constraints file at spaces, so that path is relative.
            arguments += ["--directory", str(self.folder), "--constraint", constraints_file.name]
            with self._base_metadata():
                self.run([uv, "pip", *arguments, "--python", python], variables)
        else:
            if not pip_is_installed:
                self.run(module_command("ensurepip", python=python), variables)
            arguments += [*PIP_OPTIONS, "--constraint", str(constraints_file)]
            with self._base_pip_file():
                self.run(module_command("pip", *arguments, python=python), variables)

    def _find_uv(self) -> str:
        folders = [*os.get_exec_path(self.variables), os.path.dirname(sys.executable)]
        folders += map(os.path.expanduser, UV_FOLDERS)
        return shutil.which("uv", path=os.pathsep.join(folders)) or ""

    @contextmanager
    def _base_pip_file(self) -> Iterator[None]:
        """Show pip the settings of the base environment. They may hold a password, so none stay."""
        original = Path(sys.prefix, PIP_FILE)
        with ExitStack() as stack:
            if original.is_file():
                shutil.copy(original, self.folder)
                stack.callback((self.folder / PIP_FILE).unlink)
            yield

    @contextmanager
    def _base_metadata(self) -> Iterator[None]:
        """Show the base's packages to uv, which ignores `.pth` files. It can delete only copies."""
        site = next(self.folder.rglob("site-packages"))
        seen = set()
        for package in metadata.distributions(path=[str(site), *self.base_sites]):
            text = package.read_text("METADATA") or package.read_text("PKG-INFO") or ""
            fields = dict(reversed(re.findall(r"^(Name|Version): *(\S+)", text, re.MULTILINE)))
            name = re.sub(r"[-_.]+", "_", fields.get("Name", "")).lower()
            if len(fields) == 2 and name not in seen:
                seen.add(name)
                if package.locate_file("") != site:
                    _write_metadata(site / f"{name}-{fields['Version']}.dist-info", text)
        try:
            yield
        finally:
            for mark in list(site.glob("*.dist-info/COPY")):
                shutil.rmtree(mark.parent)


def _write_metadata(folder: Path, text: str) -> None:
    folder.mkdir()
    texts = {"METADATA": text, "COPY": ""}
    texts["WHEEL"] = "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
    texts["RECORD"] = "".join(f"{folder.name}/{file},,\n" for file in (*texts, "RECORD"))
    for file, content in texts.items():
        (folder / file).write_text(content, "utf-8")
