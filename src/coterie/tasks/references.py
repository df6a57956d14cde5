"""Resolves names in job files to the user's code."""

from __future__ import annotations

import importlib
import inspect
import re
import sys
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any, cast

from coterie.config.job import CallableRef
from coterie.config.named_code import (
    THIS_PROCESS,
    import_failure_text,
    missing_module_text,
    missing_name_text,
)
from coterie.config.validation import is_quoted_number
from coterie.errors import CoterieError, JobError, UserCodeError, quoted

_REMEDIES = (
    (
        r"Target (\d+) is out of bounds",
        "a label is {0}, so the model needs an output for each class from 0 to {0}",
    ),
    (
        r"expected target dtype to be Long|expected scalar type Long but found",
        "this loss expects classes as whole numbers: give the labels as labels.long(), or choose a "
        "loss for other values, such as torch.nn.functional:mse_loss",
    ),
    (
        r"mat1 and mat2 shapes cannot be multiplied \(\d+x(\d+) and (\d+)x\d+\)",
        "a layer expects {1} values of each sample and gets {0}",
    ),
    (
        r"not compiled with CUDA|Found no NVIDIA driver|No CUDA GPUs are available",
        "leave out .cuda() and .to('cuda'): the model and its batches are moved to a GPU where "
        "there is one",
    ),
    (
        r"stack expects each tensor to be equal size",
        "make all samples of the dataset equally large, or name a function in task.collate that "
        "pads them",
    ),
)


def resolve(ref: CallableRef, root: str | Path) -> Callable[..., Any]:
    """The callable that `module:name` refers to; modules in the folder `root` come first.

    `root` stays on `sys.path`, because the code may import its neighbours later. Raises JobError if
    the module is missing, fails on import, or lacks the name.

    >>> resolve(CallableRef(call="math:hypot"), ".")(3, 4)
    5.0
    """
    module_name, _, dotted = ref.call.partition(":")
    if module_name == THIS_PROCESS:
        raise JobError(
            f"expected the name of a function or class, found a {dotted} that existed only in the "
            "process that started the run; define it at the top of a module"
        )
    found: Any = import_module(module_name, root)
    for name in dotted.split("."):
        try:
            found = getattr(found, name)
        except AttributeError:
            raise JobError(missing_name_text(ref.call, name, dir(found))) from None
    if not callable(found):
        raise JobError(
            f"expected {ref.call} to be callable, found {found!r:.60}; "
            "name a function or class that returns it"
        )
    return cast(Callable[..., Any], found)


def instantiate(ref: CallableRef, root: str | Path, *args: object) -> Any:
    """Call what a reference names, with `args` and the reference's own arguments.

    Raises JobError if the arguments do not fit the signature, or if the call fails.

    >>> instantiate(CallableRef(call="builtins:dict", kwargs={"lr": 0.1}), ".")
    {'lr': 0.1}
    """
    target = resolve(ref, root)
    _check_arguments(ref, target, args)
    try:
        return target(*args, **ref.kwargs)
    except CoterieError:
        raise
    except Exception as error:
        texts = [name for name, value in ref.kwargs.items() if is_quoted_number(value)]
        remedy = remedy_for(error) or "correct it"
        remedy = f"write {', '.join(texts)} without quotes" if texts else remedy
        raise UserCodeError(
            f"expected {ref.call} to return, found {quoted(error)}; {remedy}"
        ) from error


def import_module(name: str, root: str | Path) -> ModuleType:
    """A module of the folder `root`, or else an installed one; JobError if it cannot be imported.

    >>> import_module("math", ".").pi
    3.141592653589793
    """
    root = str(Path(root).resolve())
    if root not in sys.path:
        sys.path.insert(0, root)
        importlib.invalidate_caches()
    try:
        module = importlib.import_module(name)
    except ModuleNotFoundError as error:
        if error.name is None or not f"{name}.".startswith(f"{error.name}."):
            raise UserCodeError(_import_failure(name, error)) from error
        raise JobError(missing_module_text(name, root)) from None
    except (Exception, SystemExit) as error:  # a script without a main guard exits
        raise UserCodeError(_import_failure(name, error)) from error
    _check_not_shadowed(module, root)
    return module


def _check_numbers(ref: CallableRef, signature: inspect.Signature) -> None:
    """Raise JobError for a number in quotes, which is text, where the default is a number."""
    for name, value in ref.kwargs.items():
        default = signature.parameters[name].default if name in signature.parameters else None
        is_number = isinstance(default, int | float) and not isinstance(default, bool)
        if is_number and is_quoted_number(value):
            raise JobError(
                f"{ref.call}: expected a number for {name}, found the text {value!r}; write it "
                f"without quotes: {{{name}: {value}}}"
            )


def _import_failure(name: str, error: BaseException) -> str:
    if isinstance(error, SyntaxError) and "null bytes" in str(error):
        return f"expected {name} in UTF-8, found UTF-16; save the file as UTF-8"
    return import_failure_text(name, error)


def _check_not_shadowed(module: ModuleType, root: str) -> None:
    # A module imported earlier hides the file in root: the wrong code would train unnoticed.
    top = module.__name__.partition(".")[0]
    expected = [p for p in (Path(root, f"{top}.py"), Path(root, top, "__init__.py")) if p.exists()]
    loaded = getattr(sys.modules[top], "__file__", None)
    if expected and (
        loaded is None or Path(loaded).resolve() not in [p.resolve() for p in expected]
    ):
        raise JobError(
            f"expected module {top} to be {expected[0]}, found {loaded or 'a built-in'} imported "
            "under that name already; rename yours"
        )


def _check_arguments(
    ref: CallableRef, target: Callable[..., Any], args: tuple[object, ...]
) -> None:
    try:
        signature = inspect.signature(target)
    except (TypeError, ValueError):
        return  # a built-in without a signature: the call itself will fail
    try:
        signature.bind_partial(*args, **ref.kwargs)  # first, because it names misspelt arguments
        signature.bind(*args, **ref.kwargs)
        _check_numbers(ref, signature)
    except TypeError as error:
        names = ", ".join(n for n, each in signature.parameters.items() if each.default is not ...)
        raise JobError(
            f"expected arguments that fit {ref.call}({names}), found: {error}; "
            "correct the arguments under 'with'"
        ) from None


def remedy_for(error: BaseException) -> str:
    """What to do about an error; empty if that is not known.

    >>> remedy_for(IndexError("Target 9 is out of bounds."))
    'a label is 9, so the model needs an output for each class from 0 to 9'
    """
    for pattern, remedy in _REMEDIES:
        if match := re.search(pattern, str(error)):
            return remedy.format(*match.groups())
    return ""
