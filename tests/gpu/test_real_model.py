"""SmolLM2's real weights train and generate on three cards. Tiny random models hide overflows."""

from pathlib import Path

import pytest
from huggingface_hub import try_to_load_from_cache

from coterie.launch.self_test import runs
from coterie.launch.self_test.setup import SMALL_MODEL
from coterie.llm.quantization import gpu_kernels
from tests.support.emulated_cuda import CARDS

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def trials(tmp_path_factory):
    """Return a function that makes a trial. All trials share the adapter that the CPU trains."""
    if not isinstance(weights := try_to_load_from_cache(SMALL_MODEL, "model.safetensors"), str):
        pytest.skip(f"The model is not in the cache. Run: hf download {SMALL_MODEL}")
    sizes = {"NUM_STEPS": 2, "BATCH": 2, "NUM_EXAMPLES": 10, "NUM_PROMPTS": 2, "NEW_TOKENS": 3}

    def make():
        return runs.Trial(tmp_path_factory.mktemp("trial"), "cuda", Path(weights).parent)

    def with_reference():
        trial = make()
        trial._adapter_on_cpu = reference._adapter_on_cpu
        return trial

    reference = make()
    with pytest.MonkeyPatch.context() as patch:
        for name, value in sizes.items():
            patch.setattr(runs, name, value)
        yield with_reference


# A 4090 computes in the same types as an H100, and test_cards.py covers its attention.
@pytest.mark.parametrize("card", ["T4", "H100", "Mac"])
def test_a_real_model_gives_the_results_of_the_cpu(gpu, trials, card):
    gpu.configure(**CARDS[card])
    trial = trials()
    with gpu.count() as counts:
        for check in (trial.fine_tune, trial.generate, trial.generate_in_4_bits):
            passed, detail = check()
            print(card, check.__name__, detail)
            assert passed, f"{check.__name__}: {detail}"
    assert not counts.attention["plan"]
    assert [gpu_kernels.OLD_GPU in text for text in trial.warnings] == [True] * (card == "T4")
