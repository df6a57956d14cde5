"""Prometheus metrics of a server: its requests, its batches, its memory and its CPU time."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import accumulate, chain

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.exposition import CONTENT_TYPE_LATEST
from prometheus_client.registry import Collector

from coterie.serving.figures import (
    FIRST_TOKEN_LIMITS_S,
    LATENCY_LIMITS_S,
    GenerationFigures,
    ServingFigures,
)
from coterie.serving.models.model import ServedModel, joined, served_models


def render_metrics(figures: ServingFigures, model: ServedModel) -> tuple[bytes, bytes]:
    """Return the metrics page of a model's server, and its content type."""
    name = joined(each.name for each in served_models(model))
    return render_page(
        lambda: chain(request_metrics(figures, name), _model_metrics(figures, model, name))
    )


def only_model_metrics(page: bytes) -> bytes:
    """Return the end of a page from `render_metrics`, which only the model's process knows."""
    _, first, rest = page.partition(b"# HELP coterie_batches")
    return first + rest


def render_page(collect: Callable[[], Iterable[Metric]]) -> tuple[bytes, bytes]:
    """Return a page with the given metrics and those of this process, and its content type."""
    registry = CollectorRegistry()
    ProcessCollector(registry=registry)
    registry.register(_Metrics(collect))
    return generate_latest(registry), CONTENT_TYPE_LATEST.encode()


class _Metrics(Collector):
    """Builds Prometheus metrics on demand, so that requests only update plain numbers."""

    def __init__(self, collect: Callable[[], Iterable[Metric]]) -> None:
        self._collect = collect

    def collect(self) -> Iterable[Metric]:
        return self._collect()


def request_metrics(figures: ServingFigures, model: str) -> Iterator[Metric]:
    """Yield the counts of requests and tokens, and the histograms of their latency."""
    requests = CounterMetricFamily(
        "coterie_requests",
        "Successful and rejected requests, by HTTP status.",
        labels=["model", "code"],
    )
    for status, num in sorted(figures.num_by_status.items()):
        requests.add_metric([model, str(status)], num)
    yield requests
    latency = HistogramMetricFamily(
        "coterie_request_seconds",
        "Time from the last byte of a request to its response.",
        labels=["model"],
    )
    buckets = _buckets(LATENCY_LIMITS_S, figures.latency_counts)
    latency.add_metric([model], buckets, figures.latency_sum_s)
    yield latency
    yield from _generation_metrics(figures.generation, model)


def _generation_metrics(figures: GenerationFigures, model: str) -> Iterator[Metric]:
    counter = CounterMetricFamily
    gauge = GaugeMetricFamily
    for kind, name, text, value in (
        (counter, "prompt_tokens", "Tokens of prompts.", figures.num_prompt_tokens),
        (counter, "cached_tokens", "Tokens of prompts from a cache.", figures.num_cached_tokens),
        (counter, "generated_tokens", "Tokens of responses.", figures.num_generated_tokens),
        (counter, "drafted_tokens", "Tokens of speculative drafts.", figures.num_drafted_tokens),
        (counter, "accepted_tokens", "Drafted tokens in responses.", figures.num_accepted_tokens),
        (gauge, "waiting_requests", "Requests without a first token.", figures.num_waiting),
        (gauge, "running_requests", "Requests that are generating.", figures.num_running),
    ):
        metric = kind(f"coterie_{name}", text, labels=["model"])
        metric.add_metric([model], value)
        yield metric
    waits = HistogramMetricFamily(
        "coterie_first_token_seconds", "Time until a request's first token.", labels=["model"]
    )
    buckets = _buckets(FIRST_TOKEN_LIMITS_S, figures.first_token_counts)
    waits.add_metric([model], buckets, figures.first_token_sum_s)
    yield waits


def _buckets(limits_s: Iterable[float], counts: Iterable[int]) -> list[tuple[str, int]]:
    return list(zip([*map(str, limits_s), "+Inf"], accumulate(counts), strict=True))


def _model_metrics(
    figures: ServingFigures, model: ServedModel, server_name: str
) -> Iterator[Metric]:
    """Yield the metrics of the model in this process."""
    labels = [server_name]
    for name, text, value in (
        ("coterie_batches", "Batches that the model has computed.", figures.num_batches),
        ("coterie_rows", "Samples that the model has computed.", figures.num_rows),
        ("coterie_model_seconds", "Time spent in the model.", figures.model_s),
    ):
        counter = CounterMetricFamily(name, text, labels=["model"])
        counter.add_metric(labels, value)
        yield counter
    waiting = GaugeMetricFamily(
        "coterie_waiting_rows", "Samples waiting for the model.", labels=["model"]
    )
    waiting.add_metric(labels, figures.num_waiting_rows)
    yield waiting
    version = GaugeMetricFamily(
        "coterie_model_info", "The version of the served model.", labels=["model", "version"]
    )
    for each in served_models(model):
        version.add_metric([each.name, each.version], 1)
    yield version
