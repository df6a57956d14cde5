"""Reads the signatures of functions whose annotations may name what is not defined."""

from __future__ import annotations

import inspect
from annotationlib import Format
from collections.abc import Callable
from typing import Any


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Return a signature, also if its types are imported only under `TYPE_CHECKING`.

    Python evaluates annotations when they are read, so `inspect.signature` raises NameError then.

    >>> list(signature_of(lambda batch, weight=1: 0).parameters)
    ['batch', 'weight']
    """
    return inspect.signature(function, annotation_format=Format.FORWARDREF)
