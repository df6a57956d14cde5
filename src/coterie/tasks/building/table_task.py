"""Builds the supervised task that the `task` section of a table describes."""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from statistics import fmean
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from coterie.config.column_spec import is_compact
from coterie.config.table_spec import TableSpec
from coterie.data.features.column_cells import without_marks
from coterie.data.features.table_encoding import (
    as_new_data,
    columns_beyond_bins,
    encode_labelled,
    known_values,
    labelled_rows,
    read_values,
    unfamiliar_values,
    unknown_categories,
)
from coterie.data.features.table_split import LabelledRows, Split
from coterie.data.features.text_tokens import pretrained_tokenizer
from coterie.data.files.sources import Data, DataSource
from coterie.data.pretrained.loading import load_config
from coterie.data.pretrained.task_model import locate_pretrained
from coterie.data.samples.held_out import note_left_out
from coterie.data.samples.sample_files import reading, warn
from coterie.data.samples.split_record import Hashes
from coterie.data.series.history import History
from coterie.data.series.lags import num_lag_features
from coterie.data.tables.csv_table import CsvTable, list_columns
from coterie.data.tables.records import read_records
from coterie.errors import JobError
from coterie.runs.log.shown_metrics import TRIVIAL_ACCURACY, TRIVIAL_RMSE
from coterie.runs.signature import Signature
from coterie.tasks.base import MAX_COSTS, Weights
from coterie.tasks.building.references import instantiate
from coterie.tasks.datasets.samples import built
from coterie.tasks.forecasting import (
    CombinedForecaster,
    Forecaster,
    forecast_datasets,
    forecast_options,
    scaled_mse,
)
from coterie.tasks.host_inputs import takes_host_inputs
from coterie.tasks.hub.classifier import TextClassifier
from coterie.tasks.optimizers import IS_HEAD
from coterie.tasks.sharing.loading import LoadedData, load_data
from coterie.tasks.supervised import Supervised
from coterie.tasks.table_factors import Factorised, Factors
from coterie.tasks.table_features import TableFeatures, load_encoder, text_columns_lengths
from coterie.tasks.tabular import METRICS, class_metrics
from coterie.tasks.text_groups import mean_longest, padded_tokens
from coterie.tasks.text_packing import can_pack, packed_tokens
from coterie.types import Batch

TEXT_TOKENS = 12  # A text also pays for some padding, and for a part of its pass.
REMEDY = "Correct the file, or add the value to the job file."


class Rescaled(nn.Module):
    """Converts a network's standardised output to the unit of the label."""

    def __init__(self, network: nn.Module, mean: float, std: float) -> None:
        super().__init__()
        self.network = network
        self.mean = mean
        self.std = std

    @property
    def takes_host_inputs(self) -> bool:
        return takes_host_inputs(self.network)

    def forward(self, inputs: Tensor) -> Tensor:
        outputs: Tensor = self.network(inputs)
        # In 16 bits, a large mean would round the network's output away.
        return outputs.reshape(-1, 1).float() * self.std + self.mean


class EncodedTableTask(Supervised):
    """Supervised learning on the encoded rows of a table."""

    # For each column that an encoder reads, its limit and the tokens of each training row.
    text_lengths: Sequence[tuple[int, Sequence[int]]] = ()
    packs_texts = False  # on a GPU, instead of padding them to the longest
    lost_columns: Sequence[str] = ()  # Their numbers vary, but reach the model as a constant.

    def check_learning(self, model: nn.Module) -> Sequence[str]:
        """Raise JobError if the job's bins hide a column from the model."""
        if self.lost_columns:
            raise JobError(
                f"All numbers of {list_columns(self.lost_columns)} lie beyond their `bins`, so the "
                "model cannot tell them apart. Correct `bins` in the job, or set `type: ignored`."
            )
        return super().check_learning(model)

    @functools.cached_property
    def sample_costs(self) -> tuple[int, ...]:
        """The relative work for each row on a CPU, or () without an encoder."""
        rows = zip(*(lengths for _, lengths in self.text_lengths), strict=True)
        return tuple(TEXT_TOKENS * len(row) + sum(row) for row in rows)

    def padding_fraction(self, batches: Sequence[Sequence[int]], is_grouped: bool) -> float:
        """Return how much of the encoder's work on these batches goes into padding."""
        parts = [[own[i] for i in b] for _, own in self.text_lengths for b in filter(len, batches)]
        total = sum(map(padded_tokens if is_grouped else self._gpu_tokens, parts))
        return 1 - sum(map(sum, parts)) / total if total else 0.0

    def _gpu_tokens(self, lengths: Sequence[int]) -> int:
        return packed_tokens(lengths) if self.packs_texts else max(lengths) * len(lengths)

    def padded_cost(self, batch: Sequence[int]) -> float:
        """Return the work of a GPU on a batch, relative to an average batch of that size."""
        if not (self.text_lengths and len(batch)):
            return 1.0
        if self.packs_texts:
            return fmean(self.sample_costs[i] for i in batch) / self._mean_cost
        if len(batch) not in self._mean_padded_tokens:
            means = (mean_longest(own, len(batch)) for _, own in self.text_lengths)
            self._mean_padded_tokens[len(batch)] = sum(TEXT_TOKENS + each for each in means)
        longest = (max(own[i] for i in batch) for _, own in self.text_lengths)
        return sum(TEXT_TOKENS + each for each in longest) / self._mean_padded_tokens[len(batch)]

    def longest_rows(self) -> list[int]:
        """Return the row with the longest text of each column."""
        return [own.index(max(own)) for _, own in self.text_lengths]

    @functools.cached_property
    def _mean_cost(self) -> float:
        return fmean(self.sample_costs)

    @functools.cached_property
    def _mean_padded_tokens(self) -> dict[int, float]:
        """The work for each row of an average batch, by the sizes that have occurred."""
        return {}

    @functools.cached_property
    def examples_digest(self) -> str:
        """A digest of the training rows, by which agents detect that their files differ."""
        return _digest(self.train)


class FactorisedTableTask(EncodedTableTask):
    """A table task whose gradient includes the prior of its factors."""

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        loss = super().loss(model, batch)
        parts = [each.divergence() for each in model.modules() if isinstance(each, Factors)]
        penalty = torch.stack(parts).sum() / self.num_train
        # A squared error is a negative log-likelihood times twice the variance that it estimates.
        weight = 1 if self.criterion is F.cross_entropy else 2 * loss.detach()
        return loss + weight * (penalty - penalty.detach())  # It stays comparable to `test_loss`.


def _digest(dataset: object) -> str:
    total = hashlib.sha256()
    for tensor in getattr(dataset, "tensors", ()):
        total.update(tensor.contiguous().numpy())
    return total.hexdigest()


def build_model(spec: TableSpec, root: str, is_pretrained: bool = True) -> nn.Module:
    """Create the model of a table task. Without `is_pretrained`, no weights are downloaded."""
    if spec.pretrained_head:
        return TextClassifier(spec, root, is_pretrained)
    encoder = None
    if spec.pretrained:
        encoder = load_encoder(spec.pretrained, root, is_pretrained, spec.revision)
    features = TableFeatures(spec.inputs, encoder)
    num_lags = num_lag_features(spec.forecast) if spec.forecast else 0
    sizes = features.num_features + num_lags, len(spec.classes or [0])
    network = built("model", functools.partial(instantiate, spec.model, root, *sizes))
    if features.factor_spans:
        network = Factorised(network, features.factor_spans, sizes[1])
    if spec.forecast:
        return (CombinedForecaster if spec.forecast.weights else Forecaster)(
            features, network, num_lags
        )
    for parameter in (*features.bags.parameters(), *network.parameters()) if encoder else ():
        vars(parameter)[IS_HEAD] = True
    if is_compact(spec.inputs):
        layers = network if type(network) is nn.Sequential else [network]
        network = nn.Sequential(features, *layers)
    return network if spec.classes else Rescaled(network, spec.label_mean, spec.label_std)


def _standardised_mse(predictions: Tensor, targets: Tensor, std: float) -> Tensor:
    return F.mse_loss(predictions / std, targets / std)


def table_task(
    name: str, spec: TableSpec, root: str, train: Any, test: Any, further: Sequence[str] = ()
) -> Supervised:
    """Build the task on datasets that are already encoded."""
    mse = functools.partial(_standardised_mse, std=spec.label_std)
    kind = FactorisedTableTask if any(each.factors for each in spec.inputs) else EncodedTableTask
    model = functools.partial(build_model, spec, root)
    if spec.forecast:
        options = forecast_options(spec.forecast)
        options["precision"] = spec.precision
        task = kind(name, model, train, test, scaled_mse, **options)
        vars(task)["constant_scores"] = ()  # The baseline is among the metrics.
        return task
    return kind(
        name,
        model,
        train,
        test,
        F.cross_entropy if spec.classes else mse,
        metrics={metric: METRICS[metric] for metric in (*spec.scores, *further)},
        precision=spec.precision,
    )


def load_table_task(name: str, spec: TableSpec, root: str) -> Supervised:
    """Build the task on the job's own files."""

    def read() -> LoadedData:
        lost = list[str]()
        datasets = read_datasets(spec, root, lost)
        lengths = _text_lengths(spec, datasets[0].tensors[0])
        digests = {"digest": _digest(datasets[0]), "test_digest": _digest(datasets[1])}
        further = [TRIVIAL_RMSE]
        if spec.classes:
            further = [TRIVIAL_ACCURACY, *class_metrics(datasets[0].tensors[1].numpy())]
        summary = {**digests, "lengths": lengths, "metrics": further, "lost": lost}
        return LoadedData(datasets, {**summary, "packs": _packs_texts(spec, root)})

    data = load_data(f"{spec.train} for {name}", read)
    train, test = data.datasets
    task = table_task(name, spec, root, train, test, data.summary["metrics"])
    vars(task)["examples_digest"] = data.summary["digest"]  # The rows may be on another machine.
    vars(task)["text_lengths"] = data.summary["lengths"]
    vars(task)["packs_texts"] = data.summary["packs"]
    vars(task)["lost_columns"] = data.summary["lost"]
    return task.with_pretrained_model() if spec.pretrained else task


def _packs_texts(spec: TableSpec, root: str) -> bool:
    if not spec.pretrained:
        return False
    return can_pack(load_config(locate_pretrained(spec, root, with_weights=False)))


def _text_lengths(spec: TableSpec, codes_BW: Tensor) -> list[tuple[int, list[int]]]:
    if not spec.pretrained or len(codes_BW) > MAX_COSTS:
        return []
    return text_columns_lengths(spec.inputs, codes_BW)


def read_datasets(
    spec: TableSpec, root: str, lost: list[str] | None = None
) -> tuple[TensorDataset, TensorDataset]:
    """Return the training set and the test set, and add the columns beyond their bins to `lost`."""
    lost = [] if lost is None else lost

    def source(names: str | list[str]) -> DataSource:
        return DataSource.of(names, root).read_as(spec.encoding, spec.skips_sums)

    path = source(spec.train)
    if spec.forecast:
        with reading_history(path, spec) as history:
            lost += columns_beyond_bins(history.values, spec.inputs)
            return forecast_datasets(history)
    if spec.test is None:
        return _read_and_split(path, spec, root, lost)
    train, trained = _read_labelled(path, spec, root)
    lost += columns_beyond_bins(trained.values, spec.inputs)
    test, tested = train, trained
    if spec.test != spec.train:
        test, tested = _read_labelled(source(spec.test), spec, root, is_training=False)
    is_scored = trained.scored(tested, _split_of(spec, trained))
    warn(source(spec.test), note_left_out(is_scored, "rows"))
    return train, test if is_scored.all() else _named(spec, *test[torch.from_numpy(is_scored)])


@contextmanager
def reading_history(path: Data, spec: TableSpec) -> Iterator[History]:
    """Yield the series of a forecast, and print the warnings that their use has caused."""
    with reading(path):
        table = as_new_data(read_table(path, spec), spec.inputs)
        values, notes = read_values(table, spec.history_columns)
        yield (history := History(table, values, spec))
    notes += unfamiliar_values(table, values, spec.inputs)
    warn(path, [*table.notes, *notes, *history.notes])


def _read_and_split(
    path: Data, spec: TableSpec, root: str, lost: list[str]
) -> tuple[TensorDataset, TensorDataset]:
    rows, labelled = _read_labelled(path, spec, root)
    lost += columns_beyond_bins(labelled.values, spec.inputs)
    with reading(path):
        is_test = torch.from_numpy(labelled.held_out(_split_of(spec, labelled)))
    del labelled  # The cells would add to the peak memory while the rows are copied.
    return _named(spec, *rows[~is_test]), _named(spec, *rows[is_test])


def _read_labelled(
    path: Data, spec: TableSpec, root: str, is_training: bool = True
) -> tuple[TensorDataset, LabelledRows]:
    with reading(path):
        table = read_table(path, spec, spec.split_column)
    rows = _encode(path, table, spec, root, is_training, is_new_data=not is_training)
    return rows, _labelled(path, table, rows, spec)


def _labelled(path: Data, table: CsvTable, rows: TensorDataset, spec: TableSpec) -> LabelledRows:
    with reading(path):
        targets_S = rows.tensors[1].numpy()
        rows_S = labelled_rows(table, spec)
        values, _ = read_values(table, spec.inputs)
        return LabelledRows(table, spec.column_names, rows_S, targets_S, values)


def _split_of(spec: TableSpec, labelled: LabelledRows) -> Split:
    """Return the job's split. A random one keeps duplicates together if they are copies."""
    keys = spec.split_column, spec.split_date_order, spec.holdout, spec.split_version
    if spec.split == "random" and spec.splits_by_content:
        return labelled.fit_split(Split("distinct", *keys), spec.has_text)
    return Split(spec.split, *keys)


def read_table(path: Data, spec: TableSpec, extra: str | None = None) -> CsvTable:
    """Read the inputs, the label and an `extra` column, without their marks for missing values."""
    names = dict.fromkeys([*spec.column_names, spec.label, extra or spec.label])
    table = read_records(path, [*names], known_values(spec.inputs, spec.classes))
    return without_marks(table, spec.missing_marks)


def read_dataset(
    path: Data,
    spec: TableSpec,
    is_training: bool = True,
    read: Callable[[], CsvTable] | None = None,
    remedy: str = REMEDY,
    root: str = ".",
) -> TensorDataset:
    """Read a labelled file. An undeclared category is an error only in training data.

    A federated guest passes `read`, which translates its names and values, and its own `remedy`.
    """
    with reading(path):
        table = without_marks(read(), spec.missing_marks) if read else read_table(path, spec)
    is_new_data = read is not None or not is_training  # The bins were chosen without it.
    return _encode(path, table, spec, root, is_training, is_new_data, remedy)


def read_evaluated(
    path: Data, spec: TableSpec, root: str, remedy: str
) -> tuple[TensorDataset, Hashes]:
    """Read a labelled file of new data, and return the hashes that identify its rows too."""
    with reading(path):
        table = read_table(path, spec)
    rows = _encode(path, table, spec, root, False, True, remedy)
    return rows, _labelled(path, table, rows, spec).inputs_S


def _encode(
    path: Data,
    table: CsvTable,
    spec: TableSpec,
    root: str,
    is_training: bool = True,
    is_new_data: bool = False,
    remedy: str = REMEDY,
) -> TensorDataset:
    tokenize = pretrained_tokenizer(spec.pretrained, root, spec.revision)
    with reading(path):
        warn(path, table.notes)
        unknown = unknown_categories(table, spec.inputs)
        if unknown and is_training:
            raise JobError(f"{unknown[0]} {remedy}")
        inputs, targets, notes = encode_labelled(table, spec, remedy, is_new_data, tokenize)
    warn(path, [*unknown, *notes])
    return _named(spec, torch.from_numpy(inputs), torch.from_numpy(targets))


def _named(spec: TableSpec, inputs: Tensor, targets: Tensor) -> TensorDataset:
    dataset = TensorDataset(inputs, targets)
    vars(dataset).update(columns=spec.column_names, classes=spec.classes)  # for the signature
    return dataset


def trained_model(
    spec: TableSpec, root: str, weights: Weights, signature: Signature
) -> tuple[nn.Module, Weights]:
    """Build the model for the weights of a finished run, without loading pretrained ones."""
    return build_model(spec, root, is_pretrained=False), weights
