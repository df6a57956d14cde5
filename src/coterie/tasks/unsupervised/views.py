"""Random augmentations ("views") for contrastive learning.

Each function augments the samples of a batch independently, keeps their shape, and draws from
torch's global CPU generator. Whether an augmentation preserves the meaning depends on the data.
None of them flips images, because a mirrored 3 is not a 3.

Legend of shape suffixes: B samples, D features, C channels, H×W pixels, T time steps.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

from coterie.errors import JobError
from coterie.machine.compute.host_copies import to_device


def by_shape(samples: Tensor) -> Tensor:
    """Apply the default augmentation for samples of shape (D,), (C, T) or (C, H, W).

    >>> by_shape(torch.ones(2, 3, 8, 8)).shape
    torch.Size([2, 3, 8, 8])
    """
    views_by_num_axes: dict[int, Callable[[Tensor], Tensor]] = {1: vectors, 2: series, 3: images}
    if (num_axes := samples.dim() - 1) in views_by_num_axes:
        return views_by_num_axes[num_axes](samples)
    raise JobError(
        f"There is no default augmentation for samples of shape {tuple(samples.shape[1:])}, only "
        "for vectors, series (C, T) and images (C, H, W). Pass `views`, a function that augments "
        "a batch."
    )


def vectors(samples_BD: Tensor, noise: float = 0.1, mask: float = 0.2) -> Tensor:
    """Add noise to vectors, and replace some features with those of another sample (SCARF).

    Args:
        samples_BD: A batch of vectors.
        noise: The noise level, relative to each feature's standard deviation in the batch.
        mask: The fraction of features that are replaced (Bahri et al. 2022).

    Returns:
        The augmented batch.

    >>> vectors(torch.ones(4, 3))
    tensor([[1., 1., 1.],
            [1., 1., 1.],
            [1., 1., 1.],
            [1., 1., 1.]])
    """
    others_BD = samples_BD[torch.randperm(len(samples_BD))]
    replaced_BD = torch.rand(samples_BD.shape) < mask
    spread_D = samples_BD.std(0, correction=0)
    noisy_BD = samples_BD + noise * spread_D * torch.randn_like(samples_BD)
    return torch.where(replaced_BD, others_BD, noisy_BD)


def series(
    samples_BCT: Tensor, noise: float = 0.1, scale: float = 0.2, cover: float = 0.2
) -> Tensor:
    """Add noise to time series, rescale them, and set an interval to the mean (Um et al. 2017).

    Args:
        samples_BCT: A batch of time series.
        noise: The noise level, relative to each channel's standard deviation.
        scale: The standard deviation of the random scale factor.
        cover: The length of the interval, as a fraction of the series.

    Returns:
        The augmented batch.

    >>> series(torch.ones(2, 1, 10), scale=0.0).unique()
    tensor([1.])
    """
    size, _, num_times = samples_BCT.shape
    mean_BC1 = samples_BCT.mean(2, keepdim=True)
    spread_BC1 = samples_BCT.std(2, correction=0, keepdim=True)
    noisy_BCT = samples_BCT + noise * spread_BC1 * torch.randn_like(samples_BCT)
    is_covered_BT = _draw_covered(size, num_times, cover)
    covered_BCT = torch.where(is_covered_BT[:, None], mean_BC1, noisy_BCT)
    return covered_BCT * (1 + scale * torch.randn(size, 1, 1).to(samples_BCT))


def images(
    samples_BCHW: Tensor, shift: float = 0.125, contrast: float = 0.4, cover: float = 0.25
) -> Tensor:
    """Shift images, change their brightness, and set a rectangle to the mean.

    The shift and brightness follow SimCLR (Chen et al. 2020), and the rectangle follows Cutout
    (DeVries and Taylor 2017).

    Args:
        samples_BCHW: A batch of images.
        shift: The largest shift, as a fraction of each side.
        contrast: The largest deviation of the brightness factor from 1.
        cover: The sides of the rectangle, as a fraction of those of the image.

    Returns:
        The augmented batch.

    >>> images(torch.ones(2, 1, 8, 8), contrast=0.0, shift=0.0).unique()
    tensor([1.])
    """
    size, _, height, width = samples_BCHW.shape
    rows_BH, columns_BW = (
        _shifted_indices(size, height, shift),
        _shifted_indices(size, width, shift),
    )
    device = samples_BCHW.device
    rows_BH, columns_BW = to_device(rows_BH, device), to_device(columns_BW, device)
    image_B = torch.arange(size, device=device)
    shifted_BCHW = samples_BCHW[image_B[:, None, None], :, rows_BH[:, :, None], columns_BW[:, None]]
    shifted_BCHW = shifted_BCHW.movedim(-1, 1)
    change_B = to_device((2 * torch.rand(size, 1, 1, 1) - 1).to(samples_BCHW.dtype), device)
    factor_B = 1 + contrast * change_B
    is_covered_BH = to_device(_draw_covered(size, height, cover), device)
    is_covered_BW = to_device(_draw_covered(size, width, cover), device)
    is_covered = is_covered_BH[:, :, None] & is_covered_BW[:, None]
    mean_B = samples_BCHW.mean((1, 2, 3), keepdim=True)
    return torch.where(is_covered[:, None], mean_B, shifted_BCHW * factor_B)


def _shifted_indices(size: int, length: int, shift: float) -> Tensor:
    """Draw shifted indices along an axis for each sample, repeating the edges."""
    max_shift = round(shift * length)
    shift_B1 = torch.randint(-max_shift, max_shift + 1, (size, 1))
    return (torch.arange(length) + shift_B1).clamp(0, length - 1)


def _draw_covered(size: int, length: int, cover: float) -> Tensor:
    """Draw a mask of one covered interval along an axis for each sample."""
    num_covered = round(cover * length)
    first_B1 = torch.randint(0, length - num_covered + 1, (size, 1))
    offset = torch.arange(length) - first_B1
    return (offset >= 0) & (offset < num_covered)
