"""Resolves the `module:name` references of a job to the user's code, and explains its errors."""

from __future__ import annotations

import functools
import importlib
import inspect
import re
import sys
from collections.abc import Callable
from contextlib import nullcontext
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
from coterie.machine.dependencies.own_modules import preferring_own_modules
from coterie.machine.dependencies.signatures import signature_of
from coterie.machine.dependencies.user_modules import path_before_libraries

_REMEDIES = (
    (
        r"Target (\d+) is out of bounds",
        "A label is {0}, so the model needs an output for each class from 0 to {0}.",
    ),
    (
        r"expected target dtype to be Long|expected scalar type Long but found",
        (
            "This loss needs integer class labels. Convert them with labels.long(), or use a "
            "regression loss such as torch.nn.functional:mse_loss."
        ),
    ),
    (
        r"mat1 and mat2 shapes cannot be multiplied \(\d+x(\d+) and (\d+)x\d+\)",
        "A layer takes {1} features per sample but receives {0}.",
    ),
    (
        r"not compiled with CUDA|Found no NVIDIA driver|No CUDA GPUs are available",
        (
            "Remove .cuda() and .to('cuda'). Coterie moves the model and its batches to a GPU if "
            "there is one."
        ),
    ),
    (
        r"invalid device ordinal|Attempting to deserialize object on CUDA device \d+ but",
        (
            "Each of several agents sees only its own GPU. Use 'cuda' without an index, and choose "
            "the GPUs with CUDA_VISIBLE_DEVICES."
        ),
    ),
    (
        (
            r"Expected all tensors to be on the same device"
            r"|Input type \(torch\.\w+\) and weight type \((?:torch\.cuda|MPS)"
        ),
        (
            "Put all tensors on the model's device, which is me.device in a script. Coterie moves "
            "a model from the CPU to a GPU unless you set COTERIE_DEVICE=cpu."
        ),
    ),
    (
        r"stack expects each tensor to be equal size",
        "Give all samples the same size, or set task.collate to a function that pads them.",
    ),
)


def resolve(ref: CallableRef, root: str | Path) -> Callable[..., Any]:
    """Import the callable that `module:name` refers to, looking in the folder `root` first.

    `root` stays on `sys.path`, because the code may import its neighbours later. Raises JobError if
    the module is missing, fails to import, or lacks the name.

    >>> resolve(CallableRef(call="math:hypot"), ".")(3, 4)
    5.0
    """
    module_name, _, dotted = ref.call.partition(":")
    if module_name == THIS_PROCESS:
        raise JobError(
            f"This {dotted} existed only in the process that started the run, so it cannot be "
            "loaded here. Define it at the top level of a module."
        )
    found: Any = import_module(module_name, root)
    for name in dotted.split("."):
        try:
            found = getattr(found, name)
        except AttributeError:
            raise JobError(missing_name_text(ref.call, name, dir(found))) from None
    if not callable(found):
        raise JobError(
            f"{ref.call} is not callable, but is {found!r:.60}. Name a function or class that "
            "returns it."
        )
    return cast(Callable[..., Any], found)


def instantiate(ref: CallableRef, root: str | Path, *args: object) -> Any:
    """Call the referenced callable with `args` and the reference's own keyword arguments.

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
        remedy = remedy_for(error) or "Fix it, or check its arguments."
        remedy = f"Write {', '.join(texts)} without quotes." if texts else remedy
        raise UserCodeError(
            f"{ref.call} failed with {quoted(error).rstrip('.')}. {remedy}"
        ) from error


def resolve_function(ref: CallableRef, root: str | Path) -> Callable[..., Any]:
    """Return the referenced function with its arguments bound, or an instance if it is a class.

    >>> resolve_function(CallableRef(call="builtins:round", kwargs={"ndigits": 1}), ".")(0.31)
    0.3
    """
    target = resolve(ref, root)
    if isinstance(target, type):
        return cast(Callable[..., Any], instantiate(ref, root))
    return functools.partial(target, **ref.kwargs) if ref.kwargs else target


def import_module(name: str, root: str | Path) -> ModuleType:
    """Import a module from `root` or from the installed packages, or raise JobError.

    >>> import_module("math", ".").pi
    3.141592653589793
    """
    root = str(Path(root).resolve())
    if root not in path_before_libraries():
        sys.path.insert(0, root)
        importlib.invalidate_caches()
    try:
        with nullcontext() if name in sys.modules else preferring_own_modules(Path(root)):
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
    """Raise JobError if an argument with a numeric default is given a number in quotes."""
    for name, value in ref.kwargs.items():
        default = signature.parameters[name].default if name in signature.parameters else None
        is_number = isinstance(default, int | float) and not isinstance(default, bool)
        if is_number and is_quoted_number(value):
            raise JobError(
                f"{ref.call}: `{name}` must be a number, but is the text {value!r}. Write it "
                f"without quotes: {{{name}: {value}}}"
            )


def _import_failure(name: str, error: BaseException) -> str:
    if isinstance(error, SyntaxError) and "null bytes" in str(error):
        return f"The module {name} is encoded in UTF-16. Save the file as UTF-8."
    return import_failure_text(name, error)


def _check_not_shadowed(module: ModuleType, root: str) -> None:
    # A module that is already imported would hide the file, and the wrong code would train.
    top = module.__name__.partition(".")[0]
    expected = [p for p in (Path(root, f"{top}.py"), Path(root, top, "__init__.py")) if p.exists()]
    loaded = getattr(sys.modules[top], "__file__", None)
    if expected and (
        loaded is None or Path(loaded).resolve() not in [p.resolve() for p in expected]
    ):
        raise JobError(
            f"{expected[0]} cannot be imported, because another module named {top} is already "
            f"loaded ({loaded or 'a built-in'}). Rename your module."
        )


def _check_arguments(
    ref: CallableRef, target: Callable[..., Any], args: tuple[object, ...]
) -> None:
    try:
        signature = signature_of(target)
    except TypeError, ValueError:
        return  # a built-in without a signature: the call itself will fail
    try:
        signature.bind_partial(*args, **ref.kwargs)  # first, because it names misspelt arguments
        signature.bind(*args, **ref.kwargs)
        _check_numbers(ref, signature)
    except TypeError as error:
        names = ", ".join(n for n, each in signature.parameters.items() if each.default is not ...)
        raise JobError(
            f"The arguments do not fit {ref.call}({names}): {error}. Correct them under `with`."
        ) from None


def remedy_for(error: BaseException) -> str:
    """Return advice for a common torch error, or "" if there is none.

    >>> remedy_for(IndexError("Target 9 is out of bounds."))
    'A label is 9, so the model needs an output for each class from 0 to 9.'
    """
    for pattern, remedy in _REMEDIES:
        if match := re.search(pattern, str(error)):
            return remedy.format(*match.groups())
    return ""
