"""Folders of images, and the jobs that train on them."""

from __future__ import annotations

from pathlib import Path

import numpy as np
from PIL import Image
from typer.testing import CliRunner

from coterie.cli import app
from coterie.launch.jobs.image_job import image_job

COLOURS = {"no": (200, 0, 0), "007": (0, 0, 200)}  # YAML would read neither name as a text


def write_images(folder, classes=COLOURS, num=5, size=(8, 6), mode="RGB"):
    rng = np.random.default_rng([*folder.encode()])
    for name in classes:
        Path(folder, name).mkdir(parents=True, exist_ok=True)
        for number in range(num):
            pixels = rng.integers(50, size=(*size[::-1], 3)) + COLOURS.get(name, 0)
            image = Image.fromarray(pixels.astype(np.uint8)).convert(mode)
            image.save(Path(folder, name, f"{number}.png"))


def task_keys(folder="photos", model=""):
    return image_job(Path(folder), model, Path())[0]["task"]


def run(*words, exit_code=0):
    done = CliRunner().invoke(app, words)
    assert done.exit_code == exit_code, done.output
    return done
