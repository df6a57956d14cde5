"""Estimators for scikit-learn that train a torch module. Each `fit` is a run on one or more agents.

Legend of shape suffixes: S samples, F features, C classes, O outputs.
"""

from __future__ import annotations

import functools
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Self

import numpy as np
import torch
from numpy.typing import ArrayLike, NDArray
from torch import Tensor, nn
from torch.nn import functional as F
from torch.optim import Optimizer

from coterie.config.installed import install_command
from coterie.errors import CoterieError, JobError, TrainingError
from coterie.launch.train import train
from coterie.machine.compute.torch_device import fork_random_state
from coterie.machine.dependencies.signatures import signature_of
from coterie.tasks.datasets import arrays
from coterie.tasks.datasets.samples import built
from coterie.tasks.supervised import Criterion, Supervised

try:
    from sklearn.base import BaseEstimator, ClassifierMixin, RegressorMixin
    from sklearn.utils.multiclass import check_classification_targets
    from sklearn.utils.validation import check_is_fitted, check_random_state, validate_data
except ImportError as error:
    raise CoterieError(
        f"coterie.sklearn needs scikit-learn. Install it with: {install_command('sklearn')}"
    ) from error

PREDICT_BATCH_SIZE = 4096


class _ModuleEstimator(BaseEstimator):  # type: ignore[misc]
    """The base of both estimators. It stores parameters unchanged, as scikit-learn requires."""

    _loss: Criterion

    def __init__(
        self,
        module: nn.Module | Callable[..., nn.Module] = arrays.Perceptron,
        *,
        optimizer: Callable[..., Optimizer] = torch.optim.AdamW,
        lr: float = 0.01,
        epochs: int = 30,
        batch: int = 32,
        agents: int | Mapping[str, Any] = 1,
        random_state: int | np.random.RandomState | None = None,
    ) -> None:
        self.module = module
        self.optimizer = optimizer
        self.lr = lr
        self.epochs = epochs
        self.batch = batch
        self.agents = agents
        self.random_state = random_state

    def _fit_module(
        self, inputs_SF: NDArray[np.float32], targets_S: NDArray[Any], num_outputs: int
    ) -> Self:
        module_or_factory = _module_or_factory(self.module, inputs_SF.shape[1], num_outputs)
        seed = int(check_random_state(self.random_state).randint(2**31 - 1))
        with (
            tempfile.TemporaryDirectory() as folder,
            fork_random_state(),  # leaves the caller's random state as it was
        ):
            arrays.write(Path(folder), inputs_SF, targets_S)
            data = functools.partial(arrays.samples, folder=folder)
            result = train(
                Supervised(
                    type(self).__name__, module_or_factory, data, data, loss=type(self)._loss
                ),
                optimizer=functools.partial(self.optimizer, lr=self.lr),
                batch=min(self.batch, len(inputs_SF)),
                until={"epochs": self.epochs},
                agents=self.agents,
                seed=seed,
                runs=Path(folder, "runs"),
                show=lambda event: None,
            )
            if result.exit_code:
                reason = result.summary.get("error") or "it was interrupted"
                raise TrainingError(f"Training did not finish: {reason}")
            self.module_ = built("module", module_or_factory)
            self.module_.load_state_dict(result.weights())
        self.module_.eval()
        self.loss_ = float(result.summary["metrics"]["test_loss"])  # on the training samples
        self.n_iter_ = int(result.summary["steps"])
        return self

    def _outputs(self, X: ArrayLike) -> Tensor:
        check_is_fitted(self, "module_")
        inputs_SF = torch.from_numpy(validate_data(self, X, reset=False, dtype=np.float32))
        with torch.no_grad():
            parts = torch.split(inputs_SF, PREDICT_BATCH_SIZE)
            return torch.cat([self.module_(part) for part in parts])


class Classifier(ClassifierMixin, _ModuleEstimator):  # type: ignore[misc]
    """A scikit-learn classifier whose torch module returns a logit for each class.

    Args:
        module: A module, or a function of `num_inputs` and `num_outputs` that returns one. The
            default is an MLP with one hidden layer, whose inputs should be standardised.
        optimizer: An optimizer class or function that takes the parameters and `lr`.
        lr: The learning rate.
        epochs: The number of epochs.
        batch: The global batch size.
        agents: The number of local agents, or the `agents` section of a job. With several agents,
            `module` and `optimizer` must be defined at the top level of a module.
        random_state: The seed of the initial weights and of the sample order.

    Attributes:
        module_: The trained module.
        classes_: The class labels.
        loss_: The final loss on the training samples.
        n_iter_: The number of optimizer steps.

    >>> points = [[0.0, 1.0], [1.0, 0.0]] * 8
    >>> Classifier(epochs=40, random_state=0).fit(points, ["a", "b"] * 8).predict(points[:2])
    array(['a', 'b'], dtype='<U1')
    """

    _loss = staticmethod(F.cross_entropy)

    def fit(self, X: ArrayLike, y: ArrayLike) -> Self:
        """Train the classifier.

        Args:
            X: The samples, with shape (S, F).
            y: The class label of each sample.

        Returns:
            The fitted estimator.

        Raises:
            JobError: If the module does not fit the data.
            TrainingError: If the run fails or is interrupted.
        """
        inputs_SF, y = validate_data(self, X, y, dtype=np.float32)
        check_classification_targets(y)
        self.classes_, codes_S = np.unique(y, return_inverse=True)
        return self._fit_module(inputs_SF, codes_S.astype(np.int64), len(self.classes_))

    def predict_proba(self, X: ArrayLike) -> NDArray[np.float32]:
        """Predict class probabilities.

        Args:
            X: The samples, with shape (S, F).

        Returns:
            The probabilities, with shape (S, C), in the order of `classes_`.
        """
        probabilities_SC: NDArray[np.float32] = self._outputs(X).softmax(dim=1).numpy()
        return probabilities_SC

    def predict(self, X: ArrayLike) -> NDArray[Any]:
        """Predict class labels.

        Args:
            X: The samples, with shape (S, F).

        Returns:
            The most probable class of each sample.
        """
        scores_SC = self._outputs(X)
        classes_S: NDArray[Any] = self.classes_[scores_SC.argmax(dim=1).numpy()]
        return classes_S


class Regressor(RegressorMixin, _ModuleEstimator):  # type: ignore[misc]
    """A scikit-learn regressor that trains a torch module on the mean squared error.

    Args:
        module: A module, or a function of `num_inputs` and `num_outputs` that returns one. The
            default is an MLP with one hidden layer, whose inputs should be standardised.
        optimizer: An optimizer class or function that takes the parameters and `lr`.
        lr: The learning rate.
        epochs: The number of epochs.
        batch: The global batch size.
        agents: The number of local agents, or the `agents` section of a job. With several agents,
            `module` and `optimizer` must be defined at the top level of a module.
        random_state: The seed of the initial weights and of the sample order.

    Attributes:
        module_: The trained module.
        loss_: The final loss on the training samples.
        n_iter_: The number of optimizer steps.

    >>> inputs = np.linspace(-1, 1, 32, dtype=np.float32).reshape(-1, 1)
    >>> model = Regressor(epochs=100, random_state=0).fit(inputs, 3 * inputs[:, 0])
    >>> bool(model.score(inputs, 3 * inputs[:, 0]) > 0.9)
    True
    """

    _loss = staticmethod(F.mse_loss)

    def __sklearn_tags__(self) -> Any:
        tags = super().__sklearn_tags__()
        tags.target_tags.multi_output = True
        return tags

    def fit(self, X: ArrayLike, y: ArrayLike) -> Self:
        """Train the regressor.

        Args:
            X: The samples, with shape (S, F).
            y: The targets, with shape (S,) or (S, O).

        Returns:
            The fitted estimator.

        Raises:
            JobError: If the module does not fit the data.
            TrainingError: If the run fails or is interrupted.
        """
        check_options = {"dtype": np.float32, "multi_output": True, "y_numeric": True}
        inputs_SF, y = validate_data(self, X, y, **check_options)
        targets_SO = np.asarray(y, dtype=np.float32)
        self._is_flat = targets_SO.ndim == 1
        targets_SO = targets_SO.reshape(len(targets_SO), -1)
        return self._fit_module(inputs_SF, targets_SO, targets_SO.shape[1])

    def predict(self, X: ArrayLike) -> NDArray[np.float64]:
        """Predict target values.

        Args:
            X: The samples, with shape (S, F).

        Returns:
            The predictions, with shape (S,) or (S, O) like the targets in `fit`.
        """
        outputs_SO = self._outputs(X)
        values = arrays.flat(outputs_SO) if self._is_flat else outputs_SO
        return values.double().numpy()


def _module_or_factory(
    module: nn.Module | Callable[..., nn.Module], num_inputs: int, num_outputs: int
) -> nn.Module | Callable[[], nn.Module]:
    """Return the module, or a function without arguments that creates one for this data."""
    if isinstance(module, nn.Module):
        return module
    parameters = signature_of(module).parameters
    if not {"num_inputs", "num_outputs"} <= parameters.keys():
        raise JobError(
            "`module` must be a module or a function of `num_inputs` and `num_outputs`, but it "
            f"takes ({', '.join(parameters)}). Rename its arguments."
        )
    return functools.partial(module, num_inputs=num_inputs, num_outputs=num_outputs)
