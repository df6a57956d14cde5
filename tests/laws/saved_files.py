"""Compares the files that two runs have saved in their projects."""

import json
import math
import re
from numbers import Real

import numpy as np
import torch
from safetensors.torch import load_file

from tests.laws import figures
from tests.laws.table import SCRIPT

NOT_RESULTS = {SCRIPT, "synthetic.py", "__pycache__", ".coterie"}
# These describe the process that has saved them, so they only have to exist.
OPAQUE_FILES = {"rng_state.pth", "training_args.bin"}
# `total_flos` counts padding, of which the parts of a batch have less than the whole.
OPAQUE_KEYS = re.compile(r"\w+_(runtime|per_second)|loops|total_flos")
# Without exact training, another epoch may be the best one, and a plateau may come at another time.
ERRATIC_KEYS = re.compile(r"best|grad_norm|\blr\b")
# Adam magnifies the rounding of gradients that are almost zero.
ROUNDING_DISTANCE = 2e-4


def names(project):
    paths = (path.relative_to(project) for path in project.rglob("*") if path.is_file())
    return sorted(path.as_posix() for path in paths if not NOT_RESULTS.intersection(path.parts))


def _load_h5(path):
    import h5py  # It comes with Keras.

    with h5py.File(path) as file:
        keys = []
        file.visit(keys.append)
        return {key: file[key][()] for key in keys if isinstance(file[key], h5py.Dataset)}


LOADERS = {
    **dict.fromkeys((".pt", ".pth", ".ckpt"), lambda path: torch.load(path, weights_only=False)),
    ".safetensors": load_file,
    ".npy": np.load,
    ".json": lambda path: json.loads(path.read_text()),
    ".h5": _load_h5,
}


def _compare_numbers(found, expected, where, is_exact):
    if isinstance(expected, int):
        agrees = found == expected
    elif is_exact:
        agrees = math.isclose(found, expected, rel_tol=figures.ROUNDING, abs_tol=1e-6)
    else:
        agrees = figures.is_near(found, expected)
    if not agrees and found != expected and (is_exact or not ERRATIC_KEYS.search(where)):
        yield f"{where} is {found} instead of {expected}."


def _compare_tensors(found, expected, where, is_exact):
    if (found.shape, found.dtype) != (expected.shape, expected.dtype):
        yield f"{where} is {found.dtype} {found.shape}, not {expected.dtype} {expected.shape}."
    elif found.ndim == 0:
        yield from _compare_numbers(found.item(), expected.item(), where, is_exact)
    elif not found.isfinite().all():
        yield f"{where} is not finite."
    elif is_exact and not torch.allclose(found, expected, figures.ROUNDING, ROUNDING_DISTANCE):
        yield f"{where} differs by up to {(found - expected).abs().max():.2g}."


def _compare(found, expected, where, is_exact):
    if isinstance(expected, np.ndarray | np.generic) and type(found) is type(expected):
        found, expected = torch.as_tensor(found), torch.as_tensor(expected)
    if torch.is_tensor(found) and torch.is_tensor(expected):
        yield from _compare_tensors(found, expected, where, is_exact)
    elif isinstance(found, Real) and isinstance(expected, Real):
        yield from _compare_numbers(found, expected, where, is_exact)
    elif isinstance(found, dict) and isinstance(expected, dict):
        if keys := found.keys() ^ expected.keys():
            yield f"{where} has these keys in only one run: {sorted(map(str, keys))}."
        for key in expected:
            if key in found and not OPAQUE_KEYS.fullmatch(str(key)):
                yield from _compare(found[key], expected[key], f"{where}[{key}]", is_exact)
    elif isinstance(found, list | tuple) and isinstance(expected, list | tuple):
        if len(found) != len(expected):
            yield f"{where} has {len(found)} items instead of {len(expected)}."
        for index, pair in enumerate(zip(found, expected, strict=False)):
            yield from _compare(*pair, f"{where}[{index}]", is_exact)
    elif found != expected and (is_exact or not ERRATIC_KEYS.search(where)):
        yield f"{where} is {found!r} instead of {expected!r}."


def _relative(value, project):
    """Remove the project's folder from the paths in a saved value."""
    if isinstance(value, dict):
        return {_relative(key, project): _relative(each, project) for key, each in value.items()}
    return value.replace(str(project), ".") if isinstance(value, str) else value


def differences(project, plain_project, is_exact):
    """Yield a sentence for each wrong value, and for each missing or additional file."""
    saved, expected = names(project), names(plain_project)
    yield from (f"The run did not save {name}." for name in expected if name not in saved)
    yield from (f"Only the run saved {name}." for name in saved if name not in expected)
    for name in (name for name in expected if name in saved):
        path, plain_path = project / name, plain_project / name
        if path.name in OPAQUE_FILES:
            continue
        if load := LOADERS.get(path.suffix):
            values = [_relative(load(each / name), each) for each in (project, plain_project)]
            yield from _compare(*values, name, is_exact)
            continue
        lines, plain_lines = (figures.lines_of(each.read_text()) for each in (path, plain_path))
        if len(lines) != len(plain_lines):
            yield f"{name} has {len(lines)} lines instead of {len(plain_lines)}."
        yield from (f"{name}: {each}" for each in figures.differences(lines, plain_lines, is_exact))
