"""Looks up private names of other libraries, and reports those that a new version has removed.

Look a name up where it is needed, so that its absence does not affect users of other features.
"""

from __future__ import annotations

import pkgutil
import sys
from importlib import metadata
from operator import attrgetter
from typing import Any

from coterie.errors import JobError


def require(library: str, owner: object, name: str) -> Any:
    """Return an attribute, whose name may contain dots, or raise `missing_error`."""
    try:
        return attrgetter(name)(owner)
    except AttributeError as error:
        raise missing_error(library, name) from error


def resolve(path: str) -> Any:
    """Import "module:attribute", or raise `missing_error`."""
    try:
        return pkgutil.resolve_name(path)
    except (AttributeError, ImportError) as error:
        raise missing_error(path.split(":")[0].split(".")[0], path.replace(":", ".")) from error


def missing_error(library: str, *names: str) -> JobError:
    """Return an error which says that the installed version of a library lacks these names."""
    version = getattr(sys.modules[library], "__version__", None) or metadata.version(library)
    return JobError(
        f"Coterie needs `{'`, `'.join(names)}`, which {library} {version} does not have. "
        f"Upgrade Coterie, or install an earlier version of {library}."
    )
