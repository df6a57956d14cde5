"""Finds out whether pip and uv have settings for indexes or proxies on this machine.

The installer that runs reads its settings itself. Like `installer.py`, this module needs only the
standard library.
"""

from __future__ import annotations

import configparser
import os
import sys
import tomllib
from collections.abc import Iterable, Iterator, Mapping
from enum import IntEnum
from pathlib import Path
from typing import Any, NamedTuple

PIP_FILE = "pip.ini" if os.name == "nt" else "pip.conf"
REPLACING_OPTIONS = {"default-index", "index-url", "no-index", "offline", "pypi-url"}
ADDING_OPTIONS = {"extra-index-url", "find-links", "index"}
CONNECTION_OPTIONS = {
    *("proxy", "http-proxy", "https-proxy", "keyring-provider"),
    *("cert", "client-cert", "native-tls", "system-certs"),
    *("trusted-host", "insecure-host", "allow-insecure-host"),
}
FALSE_VALUES = {"", "0", "f", "false", "n", "no", "off", "[]"}
IGNORED_VARIABLES = {"UV_NO_INDEX"}  # uv has this option, but no variable for it.


class Effect(IntEnum):
    """How much a setting changes where packages come from."""

    NONE = 0
    CHANGES_CONNECTION = 1
    ADDS_INDEX = 2
    ADDS_INDEX_BY_VARIABLE = 3
    REPLACES_PUBLIC_INDEX = 4
    REPLACES_PUBLIC_INDEX_BY_VARIABLE = 5


class Setting(NamedTuple):
    effect: Effect = Effect.NONE
    origin: str = ""  # the name of a variable, or the path of a file


def pip_setting(variables: Mapping[str, str]) -> Setting:
    """Return the setting of pip that has the greatest effect."""
    found = [*_variable_settings("PIP_", variables)]
    for path in _pip_files(variables):
        parser = configparser.RawConfigParser()
        try:
            parser.read_string(path.read_text("utf-8", errors="replace"))
        except OSError:
            continue
        except configparser.Error:
            found.append(_unreadable(path))
            continue
        for section in {"global", "install"} & {*parser.sections()}:
            found += _file_settings(path, parser.items(section))
    return max(found, default=Setting())


def uv_setting(variables: Mapping[str, str], folder: Path) -> Setting:
    """Return the setting that has the greatest effect on uv when it runs in a folder."""
    found = [*_variable_settings("UV_", variables)]
    for path in _uv_files(variables, folder):
        try:
            options = tomllib.loads(path.read_text("utf-8-sig"))
        except OSError:
            continue
        except ValueError:
            if path.name != "pyproject.toml":
                found.append(_unreadable(path))
            continue
        if path.name == "pyproject.toml":
            options = options.get("tool", {}).get("uv", {})
        found += _file_settings(path, [*options.items(), *options.get("pip", {}).items()])
    return max(found, default=Setting())


def _unreadable(path: Path) -> Setting:
    """A damaged file may exclude the public index, so its own installer has to report it."""
    return Setting(Effect.REPLACES_PUBLIC_INDEX, str(path))


def _effect(option: str, value: Any, is_variable: bool = False) -> Effect:
    option = option.lower().replace("_", "-").removeprefix("--")
    if str(value).lower() in FALSE_VALUES:
        return Effect.NONE
    if option == "index" and isinstance(value, list) and any(map(_is_default_index, value)):
        option = "default-index"
    if option in REPLACING_OPTIONS:
        if is_variable:
            return Effect.REPLACES_PUBLIC_INDEX_BY_VARIABLE
        return Effect.REPLACES_PUBLIC_INDEX
    if option in ADDING_OPTIONS:
        return Effect.ADDS_INDEX_BY_VARIABLE if is_variable else Effect.ADDS_INDEX
    if option in CONNECTION_OPTIONS:
        return Effect.CHANGES_CONNECTION
    return Effect.NONE


def _is_default_index(index: object) -> bool:
    return isinstance(index, dict) and bool(index.get("default"))


def _variable_settings(prefix: str, variables: Mapping[str, str]) -> Iterator[Setting]:
    for name, value in variables.items():
        if name.startswith(prefix) and name not in IGNORED_VARIABLES:
            yield Setting(_effect(name.removeprefix(prefix), value, is_variable=True), name)


def _file_settings(path: Path, options: Iterable[tuple[str, Any]]) -> list[Setting]:
    return [Setting(_effect(option, value), str(path)) for option, value in options]


def _pip_files(variables: Mapping[str, str]) -> list[Path]:
    named = variables.get("PIP_CONFIG_FILE", "")
    if named == os.devnull:
        return []
    home = Path(variables.get("HOME") or Path.home())
    system, user = _settings_folders(variables)
    system_folders = [each / "pip" for each in system]
    user_folders = [user / "pip"]
    if sys.platform == "win32":
        user_folders.append(Path.home() / "pip")
    else:
        system_folders.append(Path("/etc"))
        user_folders.append(home / ".pip")
    if sys.platform == "darwin":
        system_folders += [
            Path("/Library/Application Support/pip"),
            Path("/opt/homebrew/share/pip"),
        ]
        user_folders += [home / "Library/Application Support/pip", home / ".config/pip"]
    files = [each / PIP_FILE for each in (*system_folders, Path(sys.prefix))]
    if os.path.exists(named):
        return [*files, Path(named)]
    return files + [each / PIP_FILE for each in user_folders]


def _uv_files(variables: Mapping[str, str], folder: Path) -> list[Path]:
    if named := variables.get("UV_CONFIG_FILE"):
        return [Path(named)]
    if variables.get("UV_NO_CONFIG", "").lower() not in FALSE_VALUES:
        return []
    system, user = _settings_folders(variables)
    files = [each / "uv/uv.toml" for each in (*system, user)]
    if sys.platform != "win32":
        files.append(Path("/etc/uv/uv.toml"))
    for parent in folder.parents:
        files += [parent / "uv.toml", parent / "pyproject.toml"]
    return files


def _settings_folders(variables: Mapping[str, str]) -> tuple[list[Path], Path]:
    """Return the folders with the settings of all users, and the folder with this user's."""
    if sys.platform == "win32":
        system = variables.get("PROGRAMDATA", r"C:\ProgramData")
        return [Path(system)], Path(variables.get("APPDATA") or Path.home() / "AppData/Roaming")
    system = variables.get("XDG_CONFIG_DIRS") or "/etc/xdg"
    home = Path(variables.get("HOME") or Path.home())
    user = Path(variables.get("XDG_CONFIG_HOME") or home / ".config")
    return [*map(Path, system.split(os.pathsep))], user
