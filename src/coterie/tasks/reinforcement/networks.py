"""Networks of agents: their first layers by the shape of observations, and heads on these.

Legend: B observations, F features.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor, nn

from coterie.errors import JobError, quoted
from coterie.tasks.environments import Spaces
from coterie.tasks.reinforcement.cells import OverFrames, is_recurrent
from coterie.tasks.samples import built, eval_mode

ModelSource = nn.Module | Callable[[], nn.Module]

HIDDEN_GAIN = math.sqrt(2)
MIN_IMAGE_SIDE = 36  # of which the convolutions leave one pixel
NUM_EXAMPLES = 2  # observations, to find the size of features


class Scaled(nn.Module):
    """Brings observations to a common scale: bytes to 0..1, numbers by their mean and deviation.

    The statistics are buffers, so members average them, and whoever loads the weights has them.

    >>> scaled = Scaled(Spaces((1,)), is_normalised=True)
    >>> scaled.update(torch.tensor([[1.0], [3.0]]))
    >>> scaled(torch.tensor([[3.0]])).round(decimals=2)
    tensor([[1.]])
    """

    mean: Tensor
    variance: Tensor
    count: Tensor

    def __init__(self, spaces: Spaces, is_normalised: bool) -> None:
        super().__init__()
        self.is_normalised = is_normalised and spaces.observation_dtype is not np.uint8
        if self.is_normalised:
            self.register_buffer("mean", torch.zeros(spaces.observation_shape))
            self.register_buffer("variance", torch.ones(spaces.observation_shape))
            self.register_buffer("count", torch.tensor(1e-4))

    def forward(self, observations: Tensor) -> Tensor:
        """The scaled observations; what is scaled already has to bypass this."""
        if observations.dtype == torch.uint8:
            return observations.float() / 255
        if not self.is_normalised:
            return observations
        deviation = (self.variance + 1e-8).sqrt()
        return ((observations - self.mean) / deviation).clamp(-10.0, 10.0)

    def update(self, observations_B: Tensor) -> None:
        """Add a batch to the statistics (Chan et al. 1979)."""
        if not self.is_normalised:
            return
        num = float(len(observations_B))
        total = self.count + num
        shift = observations_B.mean(0) - self.mean
        squares = self.variance * self.count + observations_B.var(0, correction=0) * num
        self.variance.copy_((squares + shift.square() * self.count * num / total) / total)
        self.mean += shift * num / total
        self.count.copy_(total)


class ChannelsFirst(nn.Module):
    """Images with the channels in front, as convolutions read them."""

    def forward(self, images: Tensor) -> Tensor:
        """Move the channels of (B, height, width, channels) to the front."""
        return images.movedim(-1, 1)


def _is_image(spaces: Spaces) -> bool:
    """Boards of games and grids have three dimensions too, but are too small for convolutions.

    >>> _is_image(Spaces((84, 84, 3))), _is_image(Spaces((7, 7, 3)))
    (True, False)
    """
    sides = sorted(spaces.observation_shape)
    return len(sides) == 3 and sides[1] >= MIN_IMAGE_SIDE


def default_body(spaces: Spaces, width: int, activation: type[nn.Module]) -> nn.Module:
    """Two hidden layers for numbers; for images the convolutions of Mnih et al. (2015).

    >>> default_body(Spaces((4,), num_actions=2), 64, nn.Tanh)(torch.zeros(3, 4)).shape
    torch.Size([3, 64])
    """
    shape = spaces.observation_shape
    if not _is_image(spaces):
        sizes = (math.prod(shape), width, width)
        layers = [(nn.Linear(a, b), activation()) for a, b in itertools.pairwise(sizes)]
        return nn.Sequential(nn.Flatten(), *(part for layer in layers for part in layer))
    is_channels_last = shape[-1] < shape[0]
    channels = shape[-1] if is_channels_last else shape[0]
    convolutions = nn.Sequential(
        *([ChannelsFirst()] if is_channels_last else []),
        *(nn.Conv2d(channels, 32, kernel_size=8, stride=4), nn.ReLU()),
        *(nn.Conv2d(32, 64, kernel_size=4, stride=2), nn.ReLU()),
        *(nn.Conv2d(64, 64, kernel_size=3), nn.ReLU(), nn.Flatten()),
    )
    num_features = feature_size(convolutions, spaces)
    return nn.Sequential(convolutions, nn.Linear(num_features, 512), nn.ReLU())


def make_body(
    model: ModelSource | None, spaces: Spaces, width: int, activation: type[nn.Module]
) -> nn.Module:
    """One's own first layers as they are, or the default ones with orthogonal weights."""
    if model is not None:
        own = built("model", model)
        return OverFrames(own, spaces.observation_shape) if is_recurrent(own) else own
    body = default_body(spaces, width, activation)
    for layer in body.modules():
        initialise(layer, HIDDEN_GAIN)
    return body


def make_features(model: ModelSource | None, spaces: Spaces) -> nn.Module:
    """One's own first layers, convolutions for images, or numbers as they are."""
    if model is None and not _is_image(spaces):
        return nn.Flatten()
    return make_body(model, spaces, 0, nn.ReLU)


def feature_size(body: nn.Module, spaces: Spaces, num_extra: int = 0) -> int:
    """The number of features that a network returns for an observation; JobError if none fits."""
    observations_B = torch.zeros(NUM_EXAMPLES, *spaces.observation_shape)
    try:
        with eval_mode(body):
            features: object = body(observations_B)
    except Exception as error:  # of the user's model
        raise JobError(
            f"expected model to read observations of shape {tuple(observations_B.shape)}, found "
            f"{quoted(error)}; correct its first layer"
        ) from error
    if isinstance(features, Tensor) and features.dim() == 2 and len(features) == NUM_EXAMPLES:
        return features.shape[1] + num_extra
    found = tuple(features.shape) if isinstance(features, Tensor) else type(features).__name__
    raise JobError(
        f"expected model to return features of shape ({NUM_EXAMPLES}, any), found {found}; "
        "flatten its output, or if it is recurrent, write forward(self, observations, state)"
    )


def head(num_features: int, num_outputs: int, gain: float) -> nn.Module:
    """A last layer, whose first outputs are the smaller the lower the gain.

    >>> head(8, 2, gain=0.01)(torch.zeros(3, 8)).shape
    torch.Size([3, 2])
    """
    layer = nn.Linear(num_features, num_outputs)
    initialise(layer, gain)
    return layer


def initialise(layer: nn.Module, gain: float) -> None:
    """Orthogonal weights without a bias, as policy gradients need them."""
    if isinstance(layer, nn.Linear | nn.Conv2d):
        nn.init.orthogonal_(layer.weight, gain)
        assert layer.bias is not None
        nn.init.zeros_(layer.bias)
