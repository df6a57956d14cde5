"""Records an episode as an animated image."""

from __future__ import annotations

import functools
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import numpy as np
import torch

from coterie.config.installed import require_package
from coterie.errors import CoterieError, JobError, quoted
from coterie.tasks.environments import EnvironmentSource
from coterie.tasks.environments.make import describe, make_single, space_version_of
from coterie.tasks.environments.single import SingleEnvironments
from coterie.tasks.reinforcement.masks import Act, call_policy

FRAME_MS = 40  # viewers slow down images that change faster
MAX_FRAMES = 1_000


def record_episode(act: Act, source: EnvironmentSource, seed: int, path: Path) -> int:
    """Write one episode as a GIF; the number of its images. JobError if there is nothing to see."""
    require_package("PIL", f"the image {path}")
    return write_gif(_frames(act, source, seed), path)


def write_gif(arrays: Iterable[Any], path: Path) -> int:
    """Write images as a GIF; their number."""
    from PIL import Image

    frames = [Image.fromarray(array) for array in arrays]
    try:
        frames[0].save(
            path, "GIF", save_all=True, append_images=frames[1:], duration=FRAME_MS, loop=0
        )
    except OSError as error:
        raise CoterieError(
            f"expected to write {path}, found: {error.strerror or error}; choose another path"
        ) from error
    return len(frames)


def _frames(act: Act, source: EnvironmentSource, seed: int) -> list[Any]:
    make = functools.partial(make_single, source, render_mode="rgb_array")
    which = np.arange(1)
    try:
        environments = SingleEnvironments(make, 1, seed, space_version_of(source))
        observations, has_ended = environments.reset(which), False
        frames = [environments.image(0)]
        while not has_ended and len(frames) < MAX_FRAMES:
            with torch.no_grad():
                masks = environments.action_masks(which)
                actions = call_policy(act, torch.from_numpy(observations), masks).cpu().numpy()
            observations, _, terminated, truncated, _, lost = environments.step(which, actions)
            if lost:
                raise JobError(f"expected a whole episode, found that {environments.problems[0]}")
            has_ended = bool(terminated[0] or truncated[0])
            frames.append(environments.image(0))
        environments.close()
    except CoterieError:
        raise
    except Exception as error:  # of the user's code, or of a package that it needs to draw
        raise JobError(f"expected images of {describe(source)}, found {quoted(error)}") from error
    if isinstance(frames[0], np.ndarray):
        return frames
    raise JobError(
        f"expected images of {describe(source)}, found {type(frames[0]).__name__}; its function "
        "should take render_mode='rgb_array', and its render() then return an array"
    )
