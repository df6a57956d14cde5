"""Scores the model of `coterie finetune` before and after training, and generates its sample."""

from __future__ import annotations

import copy
import gc
import math
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from torch import nn

from coterie.config.job import Job, load_job
from coterie.config.language_model import LanguageModelSpec
from coterie.data.samples.split_record import SPLIT_FILE, SplitRecord, following
from coterie.errors import CoterieError
from coterie.launch.evaluation.closing import Closing
from coterie.launch.jobs.finetune import FinetuningJob
from coterie.llm.chat.image_inputs import job_vision
from coterie.llm.generation.plain_engine import PlainEngine
from coterie.llm.generation.request import Sampling
from coterie.llm.training.loss import example_losses
from coterie.llm.training_data.validation_split import MAX_VALIDATION_RECORDS
from coterie.machine.compute.devices import visible_gpus
from coterie.machine.compute.precision import training_dtype, tuned_dtype
from coterie.machine.compute.torch_device import best_device, empty_cache, fork_random_state
from coterie.runs.comparison import RecordScores

SAMPLE_TOKENS = 48


class Probe(NamedTuple):
    """A model's response to the sample, and its losses if they were wanted and are finite."""

    response: str
    losses: RecordScores | None


def can_reuse_model(job: Job) -> bool:
    """Return whether this process will train a model in the type in which it is compared."""
    spec = job.task
    assert isinstance(spec, LanguageModelSpec)
    num_local = len(visible_gpus()) if job.agents.local == "auto" else job.agents.local
    if num_local > 1 or job.agents.remote:
        return False
    given = spec.precision, best_device()
    return spec.lora is None or training_dtype(*given) == tuned_dtype(*given)


def probe_start(job: Job, prepared: FinetuningJob, own: nn.Module | None = None) -> Probe:
    """Try the model from which a job starts. `own` is that model, if it is about to train here."""
    from coterie.serving.loading.language_run import load_start

    assert isinstance(job.task, LanguageModelSpec)
    model = None
    if own is not None:
        # Generation leaves state in some layers, so only the weights are shared with training.
        with suppress(RuntimeError, TypeError):  # A model's own code may hold what has no copy.
            model = copy.deepcopy(own, {id(each): each for each in own.parameters()})
    with fork_random_state():
        model = load_start(job.task, job.root, best_device()) if model is None else model
        found = _probe(model, prepared, job.root)
    del model
    _free_memory()
    return found


def probe_result(
    run_folder: Path, prepared: FinetuningJob, root: str, own: nn.Module | None = None
) -> Probe:
    """Try the run's best weights, which `coterie chat` uses too. `own` has trained them here."""
    from coterie.runs.checkpoints.stored_weights import BEST
    from coterie.serving.loading.load import load_trained, read_weights
    from coterie.serving.loading.source import Source

    source = Source.find(run_folder)
    step = source.outperformed_step or BEST
    _free_memory()
    if own is None:
        return _probe(load_trained(source, step, device=best_device()).module, prepared, root)
    own.zero_grad()
    own.load_state_dict(read_weights(source.weights(step).path))
    return _probe(own, prepared, root)


def measure_closing(job: Job, run_folder: Path) -> Closing:
    """Score a finished job's starting point and its best weights, with one model in memory."""
    from coterie.runs.checkpoints.stored_weights import BEST
    from coterie.serving.loading.language_run import load_start
    from coterie.serving.loading.load import load_trained
    from coterie.serving.loading.source import Source
    from coterie.tasks.fine_tuning import LanguageModel

    source = Source.find(run_folder)
    spec = load_job(run_folder / "job.yaml").task  # The run has filled in keys that select data.
    assert isinstance(spec, LanguageModelSpec)
    with following(SplitRecord.read(run_folder / SPLIT_FILE)):
        examples = LanguageModel(job.name, spec, job.root).examples.validation
    held_out = examples[:: math.ceil(len(examples) / MAX_VALIDATION_RECORDS)]
    vision = job_vision(spec, job.root)
    _free_memory()
    before = example_losses(load_start(spec, job.root, best_device()), held_out, vision)
    _free_memory()
    trained = load_trained(source, source.outperformed_step or BEST, device=best_device())
    return Closing(before, example_losses(trained.module, held_out, vision), len(held_out))


def _probe(model: Any, prepared: FinetuningJob, root: str) -> Probe:
    try:
        losses = example_losses(model, prepared.held_out, job_vision(prepared.spec, root))
    except CoterieError, RuntimeError:  # Training does not depend on them.
        losses = None
    is_finite = losses and all(map(math.isfinite, losses.means().values()))
    return Probe(_respond(model, prepared), losses if is_finite else None)


def _respond(model: Any, prepared: FinetuningJob) -> str:
    """Generate the start of a response with greedy decoding."""
    assert prepared.sample is not None
    request = replace(prepared.sample.request, sampling=Sampling(0), max_tokens=SAMPLE_TOKENS)
    try:
        outputs = list(PlainEngine(model, prepared.tokenizer).stream(request))
    except CoterieError as error:  # Training does not depend on the sample.
        return f"(No response was generated. {error})"
    ellipsis = " ..." if outputs[-1].finish_reason == "length" else ""
    return "".join(output.text for output in outputs).strip() + ellipsis


def _free_memory() -> None:
    gc.collect()
    empty_cache()  # Agents in other processes cannot use what this one has cached.
