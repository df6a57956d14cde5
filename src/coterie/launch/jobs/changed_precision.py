"""Reports what a tuned model loses when a job holds it in other bits than it was trained in."""

from __future__ import annotations

from collections.abc import Sequence

from coterie.config.language_model import LanguageModelSpec
from coterie.data.pretrained.weights import ModelSource
from coterie.llm.models.model import load_base_tokenizer
from coterie.llm.training.start_adapter import StartAdapter
from coterie.llm.training_data.chat_examples import Example, load_job_examples
from coterie.runs.log.event_log import WARNING_PREFIX
from coterie.shards.piecewise_loss import piecewise_loss
from coterie.tasks.fine_tuning import max_length
from coterie.tasks.post_training import PostTrainingData

NUM_EXAMPLES = 8


def precision_warning(spec: LanguageModelSpec, trained_bits: int | None) -> list[str]:
    """Return a warning with the held-out loss before and after the change, if there is one."""
    if spec.bits in (None, trained_bits):
        return []
    source = ModelSource.of(spec, ".")
    stored_bits = 16 if "16" in str(source.config.get("dtype")) else 32
    if min(spec.bits or 32, stored_bits) == min(trained_bits or 32, stored_bits):
        return []
    examples = _held_out(spec)
    if any("images" in each for each in examples):  # The run refuses them with `bits`.
        return []
    adapter = StartAdapter.of(spec, ".")
    before, after = (
        piecewise_loss(source, adapter, b, examples) for b in (trained_bits, spec.bits)
    )
    return [
        f"{WARNING_PREFIX}--bits {spec.bits} changes the model from which training starts. Its "
        f"loss on {len(examples)} held-out examples goes from {before:.4f} to {after:.4f}. Remove "
        "--bits to start exactly where it ended."
    ]


def _held_out(spec: LanguageModelSpec) -> Sequence[Example]:
    if spec.objective:
        read = spec.model_copy(update={"ignore": [*spec.ignore, "tools"]})
        has_tools = spec.online and spec.online.tools
        return PostTrainingData.load(read if has_tools else spec, ".").held_out_examples(
            NUM_EXAMPLES
        )
    data = load_job_examples(spec, ".", load_base_tokenizer(spec, "."), max_length(spec, "."))
    return [data.validation[n] for n in range(min(NUM_EXAMPLES, len(data.validation)))]
