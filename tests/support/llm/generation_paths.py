"""Models of several families, and a check of the log-probabilities that they generate."""

import pytest
import torch

from coterie.llm.generation.request import Request, Sampling
from tests.support.llm.generation import GROUPED, run_together, transformers

families = pytest.importorskip("tests.libraries.families")

LOCAL = {**GROUPED, "sliding_window": 20}
EXPERTS = {"num_local_experts": 4, "num_experts_per_tok": 2}
JAMBA = {"num_key_value_heads": 2, "attn_layer_period": 2, "attn_layer_offset": 1, "num_experts": 1}


def family(name):
    config = families.family_config(name)
    torch.manual_seed(0)
    model = getattr(transformers, config.architectures[0])(config).eval()
    families.randomize(model)
    return model


def random_tokens(length, seed):
    generator = torch.Generator().manual_seed(seed)
    return tuple(torch.randint(3, 32, (length,), generator=generator).tolist())


def respond(engine, reference, prompts, num_tokens=4):
    """Return the responses after comparing their log-probabilities with one plain call each."""
    requests = [
        Request(p, Sampling(seed=0), num_tokens, logprobs=0, ignore_eos=True) for p in prompts
    ]
    responses = run_together(engine, requests)
    for prompt, outputs in zip(prompts, responses, strict=True):
        tokens = [output.token for output in outputs]
        ids = torch.tensor([[*prompt, *tokens[:-1]]])
        with torch.no_grad():
            logits = reference(input_ids=ids, attention_mask=torch.ones_like(ids)).logits
        expected = logits[0, -num_tokens:].log_softmax(-1)[range(num_tokens), tokens].tolist()
        assert [output.logprob for output in outputs] == pytest.approx(expected, abs=1e-3)
    return responses
