"""Measures the memory and cores that an agent or a server needs, by running it in this process."""

from __future__ import annotations

import timeit
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import chain
from pathlib import Path

import psutil
import torch

from coterie.config.job import Job
from coterie.config.language_model import LanguageModelSpec
from coterie.config.task_specs import SeparateSpec
from coterie.deploy.needs import EXCHANGE_BYTES, MIB, STATE_BYTES, Needs
from coterie.errors import JobError
from coterie.llm.generation.engine import CACHE_SHARE, Engine
from coterie.llm.generation.request import Request
from coterie.machine.limits.resources import granted_cores, memory_available_bytes
from coterie.serving.inputs.longest_input import longest_input
from coterie.serving.inputs.made_up_inputs import make_up_inputs
from coterie.serving.loading.open import OpenedModel
from coterie.serving.models.language_model import LanguageModel
from coterie.serving.models.torch_model import TorchModel
from coterie.split.run.whole_model import can_train_whole
from coterie.training.job_setup import setup_for_task
from coterie.training.learner import ModelLearner

MIN_SPEEDUP = 1.5  # the speed-up that justifies twice the cores
MIN_PARALLEL_S = 0.01  # shorter steps are too noisy to compare, and gain little
NUM_TIMED = 3
SERVED_BATCH = 64
PROMPT_TOKENS = 64
CACHED_TOKENS = 8192  # The whole context of some models needs more memory than their weights.
ENOUGH_GROWTH_BYTES = 192 * MIB  # enough to extrapolate the memory of a larger batch
RESPONSE_BYTES = 48  # per output value, for its JSON text and the copies made to send it


def measure_training(job: Job) -> Needs:
    """Measure steps of all tasks on the whole batch, as the last agent left runs them."""
    is_language_model = isinstance(job.task, LanguageModelSpec)
    if is_language_model and not can_train_whole(job, memory_available_bytes()):
        raise JobError(
            "This machine lacks the memory to measure the whole model. Set `task.stages` to split "
            "it among the agents."
        )
    learners = list(_learners(job))
    batches = [[n % each.task.num_train for n in range(job.batch)] for each in learners]

    def step() -> None:
        for learner, indices in zip(learners, batches, strict=True):
            learner.step(indices)

    cores = useful_cores(lambda num: _seconds(step, num), int(granted_cores()))
    num_parameters = sum(learner.layout.size for learner in learners)
    # A newcomer is sent a copy of the state.
    used_bytes = _peak_bytes() + (EXCHANGE_BYTES + STATE_BYTES) * num_parameters
    basis = "measured by a few steps on this machine"
    return Needs.from_use(used_bytes, cores, 4 * num_parameters, basis)


def measure_serving(model: OpenedModel) -> Needs:
    """Measure a full batch of the longest input, with room to reload the weights."""
    tensors = chain(model.module.parameters(), model.module.buffers())
    model_bytes = sum(tensor.nbytes for tensor in tensors)
    if isinstance(model, LanguageModel) and not model.start_engine():
        return _measure_engine(model, model_bytes)
    longest = longest_input(model)
    num_values = 0

    def predict(num_samples: int) -> None:
        nonlocal num_values
        num_values = sum(each.numel() for each in longest.predict(num_samples)) // num_samples

    predict(1)  # The weights are read from their file on the first call.
    idle_bytes = _resident_bytes()
    batch_bytes = batch_memory_bytes(predict, idle_bytes, _peak_bytes)
    batch_bytes += SERVED_BATCH * num_values * RESPONSE_BYTES
    served_bytes = idle_bytes + batch_bytes * longest.scale + longest.decoding_bytes
    cores = 1
    if isinstance(model, TorchModel):
        answer = partial(make_up_inputs, model.module, model.signature, SERVED_BATCH)
        cores = useful_cores(lambda num: _seconds(answer, num), int(granted_cores()))
    basis = f"measured on this machine for a batch of {SERVED_BATCH} {longest.description}"
    return Needs.from_use(max(served_bytes, _peak_bytes()) + model_bytes, cores, model_bytes, basis)


def _measure_engine(model: LanguageModel, model_bytes: int) -> Needs:
    """Measure a generation engine, which fits its cache and its batches into the free memory."""
    engine = model.engine
    assert isinstance(engine, Engine)
    num_tokens = min(engine.limits.context_tokens, CACHED_TOKENS)
    engine.generate([Request((1,) * min(num_tokens - 1, PROMPT_TOKENS), max_tokens=1)])
    # The cache gets a share of what is free below the limit, which is twice the request.
    cache_bytes = engine.cache_layout.num_bytes(num_tokens) / CACHE_SHARE / 2
    basis = f"measured on this machine, with a KV cache for at least {num_tokens} tokens"
    return Needs.from_use(_peak_bytes() + max(cache_bytes, model_bytes), 1, model_bytes, basis)


def batch_memory_bytes(
    predict: Callable[[int], object], idle_bytes: int, peak_bytes: Callable[[], int]
) -> int:
    """Estimate the memory that a full batch adds to an idle server.

    The batch is doubled until its memory stands out from noise, and the rest is extrapolated. A
    full batch could take minutes, or more memory than this machine has.
    """
    num_samples = 2
    while True:
        before_bytes = peak_bytes()
        predict(num_samples)
        grown_bytes = peak_bytes() - idle_bytes
        is_clear = peak_bytes() > before_bytes and grown_bytes >= ENOUGH_GROWTH_BYTES
        if is_clear or num_samples >= SERVED_BATCH:
            return grown_bytes * SERVED_BATCH // num_samples
        num_samples *= 2


def useful_cores(seconds_on: Callable[[int], float], max_cores: int) -> int:
    """Double the number of cores as long as that speeds up the work enough.

    >>> useful_cores(lambda cores: 0.1 + 0.9 / cores, max_cores=64)
    8
    """
    cores = 1
    seconds = seconds_on(1)
    while 2 * cores <= max_cores and seconds >= MIN_PARALLEL_S:
        if (faster_s := seconds_on(2 * cores)) * MIN_SPEEDUP > seconds:
            break
        cores = 2 * cores
        seconds = faster_s
    return cores


def _learners(job: Job) -> Iterator[ModelLearner]:
    if job.task is None or job.optimizer is None:
        raise JobError(
            "The memory of a script is taken from a run with the same code and arguments, and none "
            "has recorded it. Run it on two agents first, with --device cpu if it has real ranks."
        )
    if not isinstance(job.task, SeparateSpec):
        yield ModelLearner(setup_for_task(job, job.name, job.task, job.optimizer, "cpu"))
        return
    for name in job.task.students.values():
        spec = job.task.tasks[name]
        yield ModelLearner(setup_for_task(job, name, spec, spec.optimizer or job.optimizer, "cpu"))


def _seconds(work: Callable[[], object], num_threads: int) -> float:
    before = torch.get_num_threads()
    torch.set_num_threads(num_threads)
    try:
        return min(timeit.repeat(work, repeat=NUM_TIMED, number=1))
    finally:
        torch.set_num_threads(before)


def _peak_bytes() -> int:
    """Return the peak resident memory, or the current one if the system keeps no peak."""
    with suppress(OSError, IndexError):
        return 1024 * int(Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0])
    return _resident_bytes()


def _resident_bytes() -> int:
    return psutil.Process().memory_info().rss
