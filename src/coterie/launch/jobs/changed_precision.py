"""Reports what a tuned model loses when a job holds it in other bits than it was trained in."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from itertools import islice

from coterie.config.language_model import LanguageModelSpec
from coterie.data.pretrained.weights import ModelSource
from coterie.errors import JobError
from coterie.launch.jobs.earlier_run import EarlierModel
from coterie.llm.models.model import load_base_tokenizer
from coterie.llm.training.start_adapter import StartAdapter
from coterie.llm.training_data.chat_examples import Example, load_job_examples
from coterie.runs.comparison import count_records
from coterie.runs.log.event_log import WARNING_PREFIX
from coterie.serving.loading.source import Source
from coterie.split.shards.piecewise_loss import piecewise_loss
from coterie.tasks.fine_tuning import max_length
from coterie.tasks.post_training import PostTrainingData

NUM_EXAMPLES = 8


def precision_warning(spec: LanguageModelSpec, start: EarlierModel) -> list[str]:
    """Return a warning with the loss before and after the change, if the job makes one."""
    trained_bits = start.keys.get("bits")
    if spec.bits == trained_bits or spec.lora is None:
        return []
    source = ModelSource.of(spec, ".")
    stored_bits = 16 if "16" in str(source.config.get("dtype")) else 32
    old_bits, new_bits = (min(each or 32, stored_bits) for each in (trained_bits, spec.bits))
    if old_bits == new_bits:
        return []
    examples = _earlier_examples(start.source) or _validation_examples(spec, ".")
    if not examples:
        return []
    adapter = StartAdapter.of(spec, ".")
    before, after = (piecewise_loss(source, adapter, b, examples) for b in (old_bits, new_bits))
    counted = count_records(len(examples), "validation examples")
    return [
        f"{WARNING_PREFIX}Holding the starting point in {new_bits} instead of {old_bits} bits "
        f"changes it. Its loss on {counted} goes from {before:.4f} to {after:.4f}. "
        "Remove --bits to start exactly where it ended."
    ]


def _earlier_examples(run: Source | None) -> Sequence[Example]:
    """Return examples of the earlier run if its data is still there. They show what it learned."""
    if run and run.job and isinstance(run.spec, LanguageModelSpec) and not run.spec.online:
        with suppress(JobError):
            return _validation_examples(run.spec, run.job.root)
    return ()


def _validation_examples(spec: LanguageModelSpec, root: str) -> Sequence[Example]:
    if spec.online and spec.online.tools:  # Without their schemas, such records are refused.
        spec = spec.model_copy(update={"ignore": [*spec.ignore, "tools"]})
    if spec.objective:
        return PostTrainingData.load(spec, root).held_out_examples(NUM_EXAMPLES)
    data = load_job_examples(spec, root, load_base_tokenizer(spec, root), max_length(spec, root))
    texts = (each for each in data.validation if "images" not in each)  # Shards read no images.
    return [*islice(texts, NUM_EXAMPLES)]
