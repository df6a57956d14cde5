"""Reads every photo once, which fills Coterie's cache of prepared images if it has one."""

from __future__ import annotations

from benchmarks.pace.device import this_cell
from benchmarks.pace.runs import task
from coterie.config.images_spec import ImagesSpec
from coterie.tasks.images import images_task


def main() -> None:
    photos = images_task("pace", ImagesSpec(**task(this_cell())), ".")
    for images in (photos.train, photos.test):
        for index in range(len(images)):
            images.pixels[index]


if __name__ == "__main__":
    main()
