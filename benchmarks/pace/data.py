"""Writes the photos and the texts that the benchmark trains on."""

from __future__ import annotations

import csv
import functools
import io
import os
from pathlib import Path

import numpy as np
from PIL import ExifTags, Image, ImageChops

from benchmarks.common.data import data_file
from benchmarks.common.shakespeare import SOURCE
from benchmarks.pace.shapes import CLASSES, num_test

WIDTH, HEIGHT = 500, 375
CLASS_STRENGTH = 0.5  # Classes overlap, so that the held-out loss stays above zero.


def photo_folder(store: Path, num_train: int) -> Path:
    """Return a folder with `train` and `test`. Its files are hard links, which all sizes share."""
    folder = store / f"photos-{num_train}"
    if (folder / "complete").exists():
        return folder
    for part, num in (("train", num_train), ("test", num_test(num_train))):
        for number in range(num):
            name = Path(part, CLASSES[number % len(CLASSES)], f"{number}.jpg")
            original, link = store / "all" / name, folder / name
            if not original.exists():
                original.parent.mkdir(parents=True, exist_ok=True)
                partial = original.with_suffix(f".{os.getpid()}.partial")
                partial.write_bytes(photo(number, is_test=part == "test"))
                partial.replace(original)
            if not link.exists():
                link.parent.mkdir(parents=True, exist_ok=True)
                link.hardlink_to(original)
    (folder / "complete").touch()
    return folder


def photo(number: int, is_test: bool = False) -> bytes:
    """Return a JPEG file. Its coarse colours depend on its class, and its detail sets its size."""
    random = np.random.default_rng([number, is_test])
    pattern_HWC = np.random.default_rng(number % len(CLASSES)).normal(size=(3, 4, 3))
    colours_HWC = 128 + 30 * (CLASS_STRENGTH * pattern_HWC + random.normal(size=(3, 4, 3)))
    coarse = Image.fromarray(colours_HWC.clip(0, 255).astype(np.uint8))
    coarse = coarse.resize((WIDTH, HEIGHT), Image.Resampling.BILINEAR)
    texture = _texture(int(random.integers(4)))
    left, top = map(int, random.integers(texture.width - WIDTH, size=2))
    image = ImageChops.add(coarse, texture.crop((left, top, left + WIDTH, top + HEIGHT)), 1, -128)
    exif = Image.Exif()
    exif[ExifTags.Base.Model] = "Generated camera"
    exif[ExifTags.Base.Orientation] = 1
    exif[ExifTags.Base.DateTime] = "2020:01:01 12:00:00"
    exif[ExifTags.IFD.GPSInfo] = {
        ExifTags.GPS.GPSLatitudeRef: "N",
        ExifTags.GPS.GPSLatitude: (float(number % 90), 0.0, 0.0),
    }
    image.save(file := io.BytesIO(), "JPEG", quality=92, exif=exif)
    return file.getvalue()


@functools.cache
def _texture(roughness: int, side: int = 1024) -> Image.Image:
    """Return noise whose amplitude falls with its frequency, as that of natural images does."""
    noise_CHW = np.random.default_rng(roughness).normal(size=(4, side, side))
    frequency_HW = np.hypot(np.fft.fftfreq(side)[:, None], np.fft.rfftfreq(side))
    spectrum_CHW = np.fft.rfft2(noise_CHW) / (frequency_HW + 0.01) ** (1.3 - 0.15 * roughness)
    light_HW, *tints = np.fft.irfft2(spectrum_CHW)
    values_HWC = np.stack([light_HW + 0.3 * tint_HW for tint_HW in tints], axis=-1)
    pixels_HWC = 128 + 32 * values_HWC / values_HWC.std()
    return Image.fromarray(pixels_HWC.clip(0, 255).astype(np.uint8))


def text_folder(store: Path, num_train: int) -> Path:
    """Return a folder with `train.csv` and `test.csv`.

    The texts are Shakespeare's speeches, of which most are short and a few are long. They are
    repeated if there are too few, and their labels have no meaning.
    """
    folder = store / f"texts-{num_train}"
    if (folder / "complete").exists():
        return folder
    play = data_file("tinyshakespeare/input.txt", SOURCE).read_text()
    speeches = [" ".join(each.partition(":\n")[2].split()) for each in play.split("\n\n")]
    speeches = [each for each in dict.fromkeys(speeches) if len(each.split()) > 1]
    numbers = range(num_train + num_test(num_train))
    rows = [(speeches[n % len(speeches)], CLASSES[n % len(CLASSES)]) for n in numbers]
    folder.mkdir(parents=True, exist_ok=True)
    for part, chosen in (("train", rows[:num_train]), ("test", rows[num_train:])):
        with (folder / f"{part}.csv").open("w", newline="") as file:
            csv.writer(file).writerows([("text", "label"), *chosen])
    (folder / "complete").touch()
    return folder
