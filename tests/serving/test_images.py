"""Images reach a transform upright, and in the mode that it was written for."""

from __future__ import annotations

import io

import numpy as np
import pytest
import torch
from PIL import Image

from coterie.data.samples.images import ImageTransform, decode_image
from coterie.errors import JobError
from coterie.serving.loading.open import open_model

LEVELS = np.array([[0, 60, 120], [180, 240, 255]], np.uint8)
GREY = Image.fromarray(LEVELS)


def as_file(image, kind="PNG", **options):
    image.save(file := io.BytesIO(), kind, **options)
    return file.getvalue()


def rotated():
    exif = Image.Exif()
    exif[0x0112] = 6
    return as_file(GREY.transpose(Image.Transpose.ROTATE_90), exif=exif)


def with_palette():
    image = Image.fromarray(np.arange(6, dtype=np.uint8).reshape(LEVELS.shape))
    image.putpalette(LEVELS.repeat(3).tobytes())
    return as_file(image)


def channels_first(image):
    return torch.from_numpy(np.atleast_3d(np.array(image, np.float32))).permute(2, 0, 1)


FILES = {
    "grey": as_file(GREY),
    "alpha": as_file(GREY.convert("RGBA")),
    "grey with alpha": as_file(GREY.convert("LA")),
    "palette": with_palette(),
    "CMYK": as_file(GREY.convert("CMYK"), "TIFF"),
    "rotated": rotated(),
}


@pytest.mark.parametrize("name", FILES)
@pytest.mark.parametrize(("mode", "num_channels"), [("RGB", 3), ("L", 1)])
def test_the_mode_comes_from_the_data_or_from_the_shape(name, mode, num_channels):
    wanted = channels_first(GREY.convert(mode))
    for known in (
        {"modes": [mode]},
        {"shape": (num_channels, -1, -1)},
        {"shape": (num_channels * 6,)},
    ):
        found = ImageTransform(channels_first, **known)(decode_image(FILES[name]))
        assert torch.equal(found, wanted)


def test_sixteen_bits_are_scaled_kept_or_refused():
    deep = decode_image(as_file(Image.fromarray(LEVELS.astype(np.uint16) * 257)))
    assert np.array_equal(ImageTransform(np.array, ["L"])(deep), LEVELS)
    assert ImageTransform(np.array, ["I;16"])(deep).max() == 65535
    with pytest.raises(JobError, match="image_mode"):
        ImageTransform(np.array)(deep)
    with pytest.raises(JobError, match="mode I;16"):
        ImageTransform(np.array, ["I;16"])(GREY)


def test_a_transform_whose_result_has_no_shape_gets_the_images_own_mode():
    modes = [
        ImageTransform(lambda image: image.mode, shape=(3,))(decode_image(FILES[name]))
        for name in ("grey", "palette")
    ]
    assert modes == ["L", "RGB"]


def test_a_run_converts_images_as_its_dataset_does(train, project):
    import shelf

    model = open_model(train(shelf.Pictures), device="cpu")
    seen = []

    def modes(**use):
        shelf.to_tensor = lambda image: seen.append(image.mode) or torch.zeros(1, 2, 2)
        opened = open_model(model.name, device="cpu", use=use)
        opened.predict({"input": np.array([FILES["alpha"]], dtype=object)})
        return seen[-1]

    assert (modes(), modes(image_mode="HSV")) == ("L", "HSV")
