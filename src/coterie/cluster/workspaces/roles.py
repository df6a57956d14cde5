"""Tells code, configuration, private files and machines' variables from the rest, by their names.

These rules decide only what is frozen and what is offered. A file or variable that fits none of
them counts as something that the job might read.
"""

from __future__ import annotations

import re
from contextlib import suppress

from coterie.cluster.workspaces.tree import Item, path_of
from coterie.config.hidden_secrets import PRIVATE_FILE

MAX_CONFIGURATION_BYTES = 1 << 20
CODE = re.compile(
    r"(\.(py[diwx]?|so|(ba|z)?sh|bat|cmd|ps1|c|cc|cpp|cuh?|h|hpp|r|jl|lua|pl|slurm|sbatch|js|rb)"
    r"|/makefile|/pyproject\.toml|\.egg-info/[^/]+)$",
    re.IGNORECASE,
)
CONFIGURATION = re.compile(
    r"(\.(ya?ml|toml|json[5c]?|jsonnet|ini|cfg|conf(ig)?|gin|args|properties|env|ipynb|sql|j2|jinja2?)"
    r"|/\.env\.\w+|/requirements[^/]*\.txt)$",
    re.IGNORECASE,
)
PRIVATE = PRIVATE_FILE
OF_TOOL = re.compile(
    r"/\.(git\w*|\w*ignore|DS_Store|editorconfig|flake8|python-version|(pylint|coverage)rc|.*\.sw."
    r"|env\.(example|sample|template)|(pre-commit|readthedocs|travis|gitlab|codecov)[\w.-]*)$"
)
PYTHON = re.compile(r"(.*[/\\])?python[\d.]*(\.exe)?")
# These describe a machine or a login, so each machine has its own values.
MACHINE_VARIABLE = re.compile(
    r"_.*|(OLD)?PWD|SHLVL|SHELL|HOME\w*|USER\w*|LOGNAME|HOSTNAME|MAIL|LANG(UAGE)?|TE?MP(DIR)?|PS\d"
    r"|(MAN|INFO|PYTHON|LD_LIBRARY_|PSMODULE)?PATH(EXT)?|EDITOR|VISUAL|PAGER|COLUMNS|LINES|STY"
    r"|(COLOR)?TERM\w*|LS_?COLORS|LESS\w*|\w*DISPLAY|XAUTHORITY|WINDOWID|MOTD_SHOWN|TMUX\w*"
    r"|(LC|XDG|SSH|DBUS|GNOME|GTK|QT|KDE|VTE|DESKTOP|XPC|VSCODE|GIT|GPG|WSL|NVM|PYENV|CONDA|MAMBA"
    r"|VIRTUAL|PIP|UV|HOMEBREW|SYSTEMD|SSL|NVIDIA|NCCL|GLOO|COTERIE|PROCESSOR|BASH_FUNC)_.*"
    r"|PYTHON(UNBUFFERED|DONTWRITEBYTECODE|PYCACHEPREFIX)|\w*_(VISIBLE_DEVICES|NUM_THREADS|PROXY)"
    r"|(CUDA|HF|TORCH|JAVA)_HOME|\w*APPDATA|\w*PROGRAM(FILES|DATA|W6432).*|SYSTEM(ROOT|DRIVE)"
    r"|COMPUTERNAME|COMSPEC|WINDIR|OS|LOGONSERVER|SESSIONNAME|NUMBER_OF_PROCESSORS|THP_.*"
    r"|(ITERM|KITTY|WT|WEZTERM|ALACRITTY|KONSOLE|GHOSTTY)_.*|SESSION_MANAGER|INVOCATION_ID"
    r"|JOURNAL_STREAM|SECURITYSESSIONID|LAUNCHINSTANCEID|OMP_WAIT_POLICY",
    re.IGNORECASE,
)
# These hold nothing private, and change what libraries compute or write.
LIBRARY_VARIABLES = (
    *("KERAS_BACKEND", "PYTHONHASHSEED", "CUBLAS_WORKSPACE_CONFIG", "PL_GLOBAL_SEED"),
    *("WANDB_MODE", "WANDB_DISABLED"),
)


def is_code(name: str, item: Item) -> bool:
    """Return whether an entry is a file of source code."""
    if item.is_executable and "." not in name.rpartition("/")[2]:
        with suppress(OSError), path_of(name).open("rb") as file:
            return file.read(2) == b"#!"
    return item.kind == "file" and bool(CODE.search(name))


def is_configuration(name: str, item: Item) -> bool:
    """Return whether a file is small, and has one of the formats in which settings are written."""
    is_small = item.kind == "file" and item.num_bytes <= MAX_CONFIGURATION_BYTES
    return is_small and bool(CONFIGURATION.search(name))
