"""Building blocks of policies: input scaling, feature extractors, heads and target networks.

Legend: B observations, F features.
"""

from __future__ import annotations

import copy
import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import numpy as np
import torch
from torch import Tensor, nn

from coterie.errors import JobError, quoted
from coterie.machine.dependencies.torch_internals import foreach_lerp_
from coterie.machine.dependencies.torch_modules import eval_mode
from coterie.tasks.datasets.samples import built
from coterie.tasks.environments import Spaces
from coterie.tasks.environments.layouts import MAX_CODE, MAX_PIXEL, Part
from coterie.tasks.reinforcement.cells import OverFrames, is_recurrent

ModelSource = nn.Module | Callable[[], nn.Module]

HIDDEN_GAIN = math.sqrt(2)
NUM_EXAMPLES = 2  # observations in the trial batch


MAX_SMALL_PARAMETERS = 300_000


class Scaled(nn.Module):
    """Scales pixels to [0, 1], and optionally standardises other inputs with running statistics.

    The statistics are buffers, so agents average them and they are saved with the weights. The
    divisor of bytes is a buffer too, except for large images with values from 0 to 255.

    >>> scaled = Scaled(Spaces((1,)), is_normalised=True)
    >>> scaled.update(torch.tensor([[1.0], [3.0]]))
    >>> scaled(torch.tensor([[3.0]])).round(decimals=2)
    tensor([[1.]])
    """

    mean: Tensor
    variance: Tensor
    count: Tensor
    divisor: Tensor

    def __init__(self, spaces: Spaces, is_normalised: bool) -> None:
        super().__init__()
        self.reads_bytes = spaces.observation_dtype is np.uint8
        self.is_normalised = is_normalised and not self.reads_bytes
        self._has_divisor = _has_own_divisor(spaces)
        if self._has_divisor:
            self.register_buffer("divisor", _divisor_of(spaces.parts))
            self.register_load_state_dict_pre_hook(_keep_stored_scale)  # type: ignore[no-untyped-call]
        if self.is_normalised:
            self.register_buffer("mean", torch.zeros(spaces.observation_shape))
            self.register_buffer("variance", torch.ones(spaces.observation_shape))
            self.register_buffer("count", torch.tensor(1e-4))

    def forward(self, observations: Tensor) -> Tensor:
        """Scale raw observations. Do not pass observations that are already scaled."""
        if self.reads_bytes and observations.is_floating_point():
            return observations
        numbers = observations if observations.is_floating_point() else observations.float()
        if not self._has_divisor:
            return numbers / MAX_PIXEL if self.reads_bytes else self._normalised(numbers)
        if not self.is_normalised:
            return numbers / self.divisor
        return torch.where(self.divisor == 1, self._normalised(numbers), numbers / self.divisor)

    def _normalised(self, numbers: Tensor) -> Tensor:
        if not self.is_normalised:
            return numbers
        deviation = (self.variance + 1e-8).sqrt()
        return ((numbers - self.mean) / deviation).clamp(-10.0, 10.0)

    def update(self, observations_B: Tensor) -> None:
        """Update the running statistics with a batch (Chan et al. 1979)."""
        if not self.is_normalised:
            return
        num = float(len(observations_B))
        total = self.count + num
        shift = observations_B.mean(0) - self.mean
        squares = self.variance * self.count + observations_B.var(0, correction=0) * num
        self.variance.copy_((squares + shift.square() * self.count * num / total) / total)
        self.mean += shift * num / total
        self.count.copy_(total)


def _has_own_divisor(spaces: Spaces) -> bool:
    """Return whether bytes may need another divisor than under `space_version` 1."""
    if spaces.observation_dtype is np.uint8:
        return any(not part.is_image or part.divisor != MAX_PIXEL for part in spaces.parts)
    return any(part.max_byte is not None and part.max_byte >= MAX_CODE for part in spaces.parts)


def _divisor_of(parts: Sequence[Part]) -> Tensor:
    if len(parts) == 1:
        return torch.tensor(float(parts[0].divisor))
    return torch.cat([torch.full((math.prod(p.shape),), float(p.divisor)) for p in parts])


def _keep_stored_scale(module: Scaled, state: dict[str, Tensor], prefix: str, *_: object) -> None:
    """Supply the divisor of `space_version` 1 when weights without one are loaded."""
    divisor = torch.full_like(module.divisor, MAX_PIXEL if module.reads_bytes else 1)
    state.setdefault(f"{prefix}divisor", divisor)


class ChannelsFirst(nn.Module):
    """Converts images from (..., height, width, channels) to (..., channels, height, width)."""

    def forward(self, images: Tensor) -> Tensor:
        return images.movedim(-1, -3)


class ImagesAndNumbers(nn.Module):
    """Encodes each image in a flattened observation with a CNN, and appends the other values."""

    def __init__(self, parts: Sequence[Part]) -> None:
        super().__init__()
        images = [part for part in parts if part.is_image]
        self.images = nn.ModuleList(
            nn.Sequential(nn.Unflatten(1, part.shape), _image_body(part.shape)) for part in images
        )
        self._image_columns = [part.columns for part in images]
        self._other_columns = [part.columns for part in parts if not part.is_image]

    def forward(self, observations_B: Tensor) -> Tensor:
        features = [
            body(observations_B[:, columns])
            for body, columns in zip(self.images, self._image_columns, strict=True)
        ]
        return torch.cat([*features, *(observations_B[:, c] for c in self._other_columns)], dim=1)


def _is_image(spaces: Spaces) -> bool:
    """Return whether observations are images. Boards and grids are too small for the CNN.

    >>> _is_image(Spaces((84, 84, 3))), _is_image(Spaces((7, 7, 3)))
    (True, False)
    """
    shape = spaces.observation_shape
    if spaces.parts:
        return spaces.parts[0].shape == shape and spaces.parts[0].is_image
    return len(shape) == 3 and Part(0, shape).is_image


def _contains_images(spaces: Spaces) -> bool:
    """Return whether a Dict or Tuple observation contains images."""
    return not _is_image(spaces) and any(part.is_image for part in spaces.parts)


def _image_body(shape: tuple[int, ...]) -> nn.Module:
    """Build the CNN of Mnih et al. (2015). Stacked frames become additional channels."""
    layers: list[nn.Module] = []
    if len(shape) == 2:
        layers.append(nn.Unflatten(1, (1, shape[0])))
    elif shape[-1] < shape[-3]:
        layers.append(ChannelsFirst())
    if len(shape) == 4:
        layers.append(nn.Flatten(1, 2))
    channels = nn.Sequential(*layers)(torch.zeros(1, *shape)).shape[1]
    convolutions = nn.Sequential(
        *layers,
        *(nn.Conv2d(channels, 32, kernel_size=8, stride=4), nn.ReLU()),
        *(nn.Conv2d(32, 64, kernel_size=4, stride=2), nn.ReLU()),
        *(nn.Conv2d(64, 64, kernel_size=3), nn.ReLU(), nn.Flatten()),
    )
    num_features = feature_size(convolutions, Spaces(shape))
    return nn.Sequential(convolutions, nn.Linear(num_features, 512), nn.ReLU())


def default_body(spaces: Spaces, width: int, activation: type[nn.Module]) -> nn.Module:
    """Build a CNN for images, or else an MLP with two hidden layers (none if `width` is 0).

    >>> default_body(Spaces((4,), num_actions=2), 64, nn.Tanh)(torch.zeros(3, 4)).shape
    torch.Size([3, 64])
    """
    if _is_image(spaces):
        return _image_body(spaces.observation_shape)
    first = ImagesAndNumbers(spaces.parts) if _contains_images(spaces) else nn.Flatten()
    sizes = (feature_size(first, spaces), width, width) if width else ()
    layers = [(nn.Linear(a, b), activation()) for a, b in itertools.pairwise(sizes)]
    return nn.Sequential(first, *(part for layer in layers for part in layer))


def make_body(
    model: ModelSource | None, spaces: Spaces, width: int, activation: type[nn.Module]
) -> nn.Module:
    """Build the user's feature extractor, or the default one with orthogonal initialisation."""
    if model is not None:
        own = built("model", model)
        return OverFrames(own, spaces.observation_shape) if is_recurrent(own) else own
    body = default_body(spaces, width, activation)
    for layer in body.modules():
        initialise(layer, HIDDEN_GAIN)
    return body


def make_features(model: ModelSource | None, spaces: Spaces) -> nn.Module:
    """Build the user's feature extractor, a CNN for images, or else a plain `Flatten`."""
    if model is None and not (_is_image(spaces) or _contains_images(spaces)):
        return nn.Flatten()
    return make_body(model, spaces, 0, nn.ReLU)


def feature_size(body: nn.Module, spaces: Spaces, num_extra: int = 0) -> int:
    """Return the size of a network's features plus `num_extra`. Raise JobError if it fails."""
    observations_B = torch.zeros(NUM_EXAMPLES, *spaces.observation_shape)
    try:
        with eval_mode(body):
            features: object = body(observations_B)
    except Exception as error:  # raised by the user's model
        raise JobError(
            f"The model failed on observations of shape {tuple(observations_B.shape)}: "
            f"{quoted(error)}. Check the input size of its first layer."
        ) from error
    if isinstance(features, Tensor) and features.dim() == 2 and len(features) == NUM_EXAMPLES:
        return features.shape[1] + num_extra
    found = tuple(features.shape) if isinstance(features, Tensor) else type(features).__name__
    raise JobError(
        f"The model must return features of shape ({NUM_EXAMPLES}, any), but returned {found}. "
        "Flatten its output. If it is recurrent, define `forward(self, observations, state)`."
    )


def head(num_features: int, num_outputs: int, gain: float) -> nn.Module:
    """Create a linear output layer. A low `gain` makes its initial outputs small.

    >>> head(8, 2, gain=0.01)(torch.zeros(3, 8)).shape
    torch.Size([3, 2])
    """
    layer = nn.Linear(num_features, num_outputs)
    initialise(layer, gain)
    return layer


def initialise(layer: nn.Module, gain: float) -> None:
    """Give a linear or convolutional layer orthogonal weights and a zero bias."""
    if isinstance(layer, nn.Linear | nn.Conv2d):
        nn.init.orthogonal_(layer.weight, gain)
        assert layer.bias is not None
        nn.init.zeros_(layer.bias)


class SlowCopy(nn.Module):
    """A target network: a frozen copy that slowly tracks the original.

    >>> network = nn.Linear(1, 1)
    >>> target = SlowCopy(network)
    >>> _ = nn.init.constant_(network.bias, target.network.bias.item() + 1.0)
    >>> target.follow(network, rate=0.25)
    >>> round((network.bias - target.network.bias).item(), 2)
    0.75
    """

    def __init__(self, network: nn.Module) -> None:
        super().__init__()
        self.network = copy.deepcopy(network).requires_grad_(False)
        self._has_buffers = bool(list(network.buffers()))  # cached, because the search is slow

    @torch.no_grad()
    def follow(self, network: nn.Module, rate: float) -> None:
        """Update the target network by Polyak averaging. Buffers are copied."""
        own = list[Tensor](self.network.parameters())
        other = list[Tensor](network.parameters())
        foreach_lerp_(own, other, rate)
        if not self._has_buffers:
            return
        for buffer, value in zip(self.network.buffers(), network.buffers(), strict=True):
            buffer.copy_(value)


@contextmanager
def suitable_threads(model: nn.Module) -> Iterator[None]:
    """Use a single thread within the block if the model is too small to benefit from more.

    >>> with suitable_threads(nn.Linear(4, 2)):
    ...     torch.get_num_threads()
    1
    """
    before = torch.get_num_threads()
    if before == 1 or sum(p.numel() for p in model.parameters()) > MAX_SMALL_PARAMETERS:
        yield
        return
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(before)
