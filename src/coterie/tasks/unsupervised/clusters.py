"""Clustering by gradient descent, so that clusters can be trained on many agents like any model.

Legend of shape suffixes: B samples of a batch, S initial samples, T candidates, D features, K
clusters.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import ClassVar, Protocol, cast, runtime_checkable

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.optim import Optimizer

from coterie.config.task_specs import NEGATIVE_LOSS, TEST_LOSS
from coterie.errors import JobError
from coterie.machine.compute.torch_device import move_tensor
from coterie.machine.dependencies.torch_modules import device_of, eval_mode
from coterie.tasks.base import DatasetTask
from coterie.tasks.datasets.samples import Collate, DatasetSource, UnlabelledSamples
from coterie.tasks.unsupervised.measures import adjusted_mutual_information
from coterie.types import Batch

MAX_SEED_SAMPLES = 4096  # used to initialise a model
DEAD_CENTRE_SHARE = 0.02  # a centre with less than this share of the average count is moved
# Initial log variances are rounded to this step, so that all agents get the same ones.
LOG_VARIANCE_STEP = 1 / 16


@runtime_checkable
class ClusterModel(Protocol):
    """The interface that `Clusters` requires of a module."""

    def energy(self, inputs: Tensor) -> Tensor:
        """Return the cost of each sample, with shape (B,). Its mean is the loss."""

    def assign(self, inputs: Tensor) -> Tensor:
        """Return the cluster of each sample, with shape (B,)."""


def seed_centres(samples_SD: Tensor, num: int) -> Tensor:
    """Choose `num` initial centres by greedy k-means++ (Arthur and Vassilvitskii 2007).

    It uses torch's global generator and float64 distances, so agents with the same seed choose the
    same centres.

    >>> seed_centres(torch.tensor([[0.0], [0.0], [9.0]]), 2).sort(0).values
    tensor([[0.],
            [9.]])
    """
    if len(samples_SD) < num or num < 1:
        raise JobError(
            f"Cannot create {num} clusters from {len(samples_SD)} samples. Use at least one "
            "cluster, and no more clusters than samples."
        )
    double_SD = samples_SD.double()
    chosen = [int(torch.randint(len(double_SD), ()))]
    nearest_S = (double_SD - double_SD[chosen[0]]).square().sum(1)
    num_tries = 2 + num.bit_length()
    while len(chosen) < num:
        drawn_T = torch.rand(num_tries, dtype=torch.float64) * nearest_S.sum()
        tries_T = torch.searchsorted(nearest_S.cumsum(0), drawn_T, right=True)
        tries_T = tries_T.clamp(max=len(double_SD) - 1)
        after_TS = torch.cdist(double_SD[tries_T], double_SD).square().minimum(nearest_S)
        best = int(after_TS.sum(1).argmin())
        chosen.append(int(tries_T[best]))
        nearest_S = after_TS[best]
    return samples_SD[torch.tensor(chosen)]


class KMeans(nn.Module):
    """A k-means model whose loss is half the squared distance to the nearest centre.

    The parameter `counts` holds the number of samples of each centre, measured in batches. Its
    gradient is minus the fraction of the batch that is nearest to the centre, so exchanging
    gradients also sums the counts. Train it with `PerCentre` or any other optimizer.

    Args:
        samples: The samples from which k-means++ chooses the initial centres.
        num: The number of clusters.

    Raises:
        JobError: If `num` is below 1 or exceeds the number of samples.

    >>> kmeans = KMeans(torch.tensor([[0.0], [0.2], [9.0]]), num=2)
    >>> bool(kmeans.assign(torch.tensor([[0.1]])) != kmeans.assign(torch.tensor([[8.0]])))
    True
    """

    def __init__(self, samples: Tensor, num: int) -> None:
        super().__init__()
        self.centres = nn.Parameter(seed_centres(samples.flatten(1), num))
        self.counts = nn.Parameter(self.centres.detach().new_full((num,), 1 / num))

    def forward(self, inputs: Tensor) -> Tensor:
        """Return minus half the squared distance to each centre, with shape (B, K)."""
        x_BD = inputs.flatten(1)
        c_KD = self.centres
        squares = x_BD.square().sum(1, keepdim=True) + c_KD.square().sum(1)
        return x_BD @ c_KD.T - squares / 2

    def energy(self, inputs: Tensor) -> Tensor:
        """Return half the squared distance to the nearest centre, with shape (B,)."""
        nearest_BK = F.one_hot(self.assign(inputs), len(self.counts)).to(self.centres)
        offset_BD = inputs.flatten(1) - nearest_BK @ self.centres
        num_counted_B = nearest_BK @ (self.counts - self.counts.detach())  # 0, with a gradient
        return offset_BD.square().sum(1) / 2 - num_counted_B

    def assign(self, inputs: Tensor) -> Tensor:
        """Return the index of the nearest centre, with shape (B,)."""
        with torch.no_grad():
            nearest_B: Tensor = self(inputs).argmax(1)
            return nearest_B


class PerCentre(Optimizer):
    """The mini-batch k-means optimizer (Sculley 2010), with a learning rate for each centre.

    A centre that has seen n batches' worth of samples moves by 1/n, which keeps it at the mean of
    its samples. An initial centre counts as its share of one batch. A centre with less than 2% of
    the average count is moved next to the largest centre and takes over half of its count. The rule
    is deterministic, so agents that apply the same gradient stay identical.

    Args:
        params: The parameters of a `KMeans`.
        lr: A factor on all learning rates.

    Raises:
        JobError: If the parameters are not those of a `KMeans`.

    >>> kmeans = KMeans(torch.zeros(1, 1), num=1)
    >>> optimizer = PerCentre(kmeans.parameters())
    >>> kmeans.energy(torch.tensor([[3.0], [5.0]])).mean().backward()
    >>> _ = optimizer.step()  # halfway from the initial centre to the mean of the batch
    >>> kmeans.centres.item()
    2.0
    """

    def __init__(self, params: Iterable[nn.Parameter], lr: float = 1.0) -> None:
        super().__init__(params, {"lr": lr})
        for group in self.param_groups:
            shapes = [tuple(p.shape) for p in group["params"]]
            if len(shapes) != 2 or len(shapes[0]) != 2 or shapes[0][:1] != shapes[1]:
                raise JobError(
                    "`PerCentre` needs the centres and counts of a `KMeans`, but got parameters "
                    f"of shapes {', '.join(map(str, shapes))}. For other models, use an optimizer "
                    "from torch.optim."
                )

    # The rates decay, so an early overshoot by outer momentum would never be corrected.
    rates_fall = True

    @torch.no_grad()
    def step(self, closure: Callable[[], float] | None = None) -> float | None:  # type: ignore[override]
        """Update the counts, and move each centre at its own learning rate."""
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        for group in self.param_groups:
            centres_KD, counts_K = group["params"]
            if centres_KD.grad is not None and counts_K.grad is not None:
                counts_K.clamp_(min=1 / len(counts_K)).sub_(counts_K.grad)
                centres_KD.addcdiv_(centres_KD.grad, counts_K[:, None], value=-group["lr"])
                relocate_dead_centre(centres_KD, counts_K, centres_KD.grad)
        return loss


def relocate_dead_centre(centres_KD: Tensor, counts_K: Tensor, gradient_KD: Tensor) -> None:
    """Move the smallest centre next to the largest one if it has almost no samples.

    The offset is the largest centre's gradient, which has the scale of the data however far away
    the dead centre was.

    >>> centres, counts = torch.tensor([[0.0], [900.0]]), torch.tensor([299.0, 1.0])
    >>> relocate_dead_centre(centres, counts, torch.tensor([[-0.5], [0.0]]))
    >>> centres.flatten(), counts
    (tensor([0.0000, 0.5000]), tensor([150., 150.]))
    """
    least, most = int(counts_K.argmin()), int(counts_K.argmax())
    if counts_K[least] < DEAD_CENTRE_SHARE * counts_K.mean():
        centres_KD[least] = centres_KD[most] - gradient_KD[most]
        counts_K[[least, most]] = (counts_K[least] + counts_K[most]) / 2


class GaussianMixture(nn.Module):
    """A mixture of Gaussians with diagonal covariances, trained on the negative log-likelihood.

    Components without samples end up with a small weight.

    Args:
        samples: The samples from which k-means++ chooses the initial means.
        num: The number of components.
        least_variance: The lower bound of all variances. It keeps a component from collapsing onto
            a single sample or a constant feature.

    Raises:
        JobError: If `num` is below 1 or exceeds the number of samples.

    >>> mixture = GaussianMixture(torch.tensor([[0.0], [0.2], [9.0]]), num=2)
    >>> mixture.energy(torch.tensor([[0.1], [8.0]])).shape
    torch.Size([2])
    """

    def __init__(self, samples: Tensor, num: int, least_variance: float = 1e-3) -> None:
        super().__init__()
        samples_SD = samples.flatten(1)
        means_KD = seed_centres(samples_SD, num)
        nearest_S = torch.cdist(samples_SD.double(), means_KD.double()).square().amin(1)
        initial_variance = float(nearest_S.mean()) / samples_SD.shape[1] + least_variance
        log_initial_variance = (
            torch.tensor(initial_variance).log() / LOG_VARIANCE_STEP
        ).round() * LOG_VARIANCE_STEP
        self.least_variance = least_variance
        self.means = nn.Parameter(means_KD)
        self.log_variances = nn.Parameter(
            means_KD.new_full(means_KD.shape, float(log_initial_variance))
        )
        self.logits = nn.Parameter(means_KD.new_zeros(num))

    @property
    def variances(self) -> Tensor:
        """The variance of each component and feature, with shape (K, D)."""
        return self.least_variance + self.log_variances.exp()

    def forward(self, inputs: Tensor) -> Tensor:
        """Return the log of each component's weight times its density, with shape (B, K)."""
        x_BD = inputs.flatten(1)
        v_KD = self.variances
        centre_D = self.means.detach().mean(0)  # centring reduces rounding errors
        x_BD = x_BD - centre_D
        m_KD = self.means - centre_D
        distance_BK = x_BD.square() @ (1 / v_KD).T - 2 * x_BD @ (m_KD / v_KD).T
        distance_BK = distance_BK + (m_KD.square() / v_KD).sum(1)
        return self.logits.log_softmax(0) - (distance_BK + (2 * torch.pi * v_KD).log().sum(1)) / 2

    def energy(self, inputs: Tensor) -> Tensor:
        """Return the negative log-density of each sample in nats, with shape (B,)."""
        costs_B: Tensor = -self(inputs).logsumexp(1)
        return costs_B

    def assign(self, inputs: Tensor) -> Tensor:
        """Return the most likely component of each sample, with shape (B,)."""
        with torch.no_grad():
            likeliest_B: Tensor = self(inputs).argmax(1)
            return likeliest_B


@dataclass(frozen=True, eq=False)
class Clusters(DatasetTask):
    """A task that trains a clustering model.

    Args:
        name: The name of the task and of its run.
        model: A function from a tensor of initial training samples to a module with the methods
            `energy` and `assign`, such as `functools.partial(KMeans, num=10)`.
        train: The training set, or a function that returns it. A sample is a tensor, or a tuple
            that starts with one.
        test: The test set, in the same form.
        labelled: Samples of (input, label), which are used only for the metric `ami`, the adjusted
            mutual information of clusters and labels.
        collate: A function that combines a list of samples into a batch.
        use: How the trained model reads raw input, with the keys of `task.use` in a job file.

    Raises:
        JobError: If a dataset is empty or not map-style.

    >>> import functools
    >>> samples = torch.randn(20, 3)
    >>> task = Clusters("tiny", functools.partial(KMeans, num=2), samples, samples)
    >>> sorted(task.score(task.build()))
    ['negative_loss', 'test_loss']
    """

    kind: ClassVar[str] = "clusters"
    name: str
    model: Callable[[Tensor], nn.Module]
    train: DatasetSource
    test: DatasetSource
    labelled: DatasetSource | None = None
    collate: Collate | None = None
    train_samples: UnlabelledSamples = field(init=False, repr=False)
    held_out: UnlabelledSamples = field(init=False, repr=False)
    labelled_samples: UnlabelledSamples | None = field(init=False, repr=False)

    def __post_init__(self) -> None:
        self._set_fields(
            args=self._arguments(),
            train_samples=UnlabelledSamples.of("train", self.train, self.collate),
            held_out=UnlabelledSamples.of("test", self.test, self.collate),
            labelled_samples=UnlabelledSamples.optional("labelled", self.labelled, self.collate),
        )

    def build(self) -> nn.Module:
        """Create a model from training samples that are drawn with torch's global generator."""
        indices = torch.randperm(self.num_train)[:MAX_SEED_SAMPLES].tolist()
        model: object = self.model(self.train_samples.inputs(indices))
        if isinstance(model, nn.Module) and isinstance(model, ClusterModel):
            return model
        raise JobError(
            f"The model of {self.name} must be a torch.nn.Module with the methods `energy` and "
            "`assign`, such as `KMeans` or `GaussianMixture`, but it is of type "
            f"{type(model).__name__}."
        )

    def fetch(self, indices: Sequence[int]) -> Batch:
        return Batch(self.train_samples.inputs(indices), len(indices))

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Compute the mean cost of the batch on the model's device."""
        return cast(ClusterModel, model).energy(move_tensor(batch.data, device_of(model))).mean()

    def score(self, model: nn.Module) -> dict[str, float]:
        """Return `test_loss` and `negative_loss`, and `ami` if the task has labelled samples."""
        cluster_model = cast(ClusterModel, model)
        device = device_of(model)
        with eval_mode(model):
            costs = [
                cluster_model.energy(x.to(device)).cpu().double()
                for x in self.held_out.input_batches()
            ]
            loss = torch.cat(costs).mean().item()
            scores = {NEGATIVE_LOSS: -loss, TEST_LOSS: loss}
            if self.labelled_samples is None:
                return scores
            pairs = [
                (cluster_model.assign(x.to(device)).cpu(), y)
                for x, y in self.labelled_samples.labelled_batches()
            ]
        assigned, labels = zip(*pairs, strict=True)
        return {
            "ami": adjusted_mutual_information(torch.cat(assigned), torch.cat(labels)),
            **scores,
        }
