"""What pyproject.toml cannot say: the wheel holds manual and examples, and names its source."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py

ROOT = Path(__file__).resolve().parent
SHIPPED = ("docs", "examples")  # beside the modules of the package


class BuildWithManual(build_py):
    """Copies the manual and the examples into the package; an editable one reads them here."""

    def run(self) -> None:
        # setuptools would pack the modules of an earlier build, even those that were deleted.
        if Path(self.build_lib).resolve() == ROOT / "build" / "lib":
            shutil.rmtree(self.build_lib, ignore_errors=True)
        super().run()
        for name in () if self.editable_mode else SHIPPED:
            target = Path(self.build_lib, "coterie", name)
            ignored = shutil.ignore_patterns("__pycache__", "runs", "conf.py", "generate.py")
            shutil.copytree(ROOT / name, target, dirs_exist_ok=True, ignore=ignored)


def project_urls() -> dict[str, str]:
    """The public address that this checkout was cloned from, if it has one."""
    command = ["git", "-C", str(ROOT), "config", "--get", "remote.origin.url"]
    try:
        url = subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
    except OSError:  # without git
        return {}
    url = re.sub(r"//[^/@]*@", "//", url).removesuffix(".git")  # without a password
    return {"Source": url} if url.startswith("https://") else {}


setup(cmdclass={"build_py": BuildWithManual}, project_urls=project_urls())
