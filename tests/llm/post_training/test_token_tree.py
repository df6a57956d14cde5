"""A tree of tokens gives the log-probabilities and gradients of separate sequences."""

import numpy as np
import pytest
import torch
import torch.nn.functional as F

from coterie.llm.post_training.samples import pack_samples
from coterie.llm.training import token_tree
from coterie.llm.training.token_logprobs import frozen_head_logprobs, token_logprobs, top_logprobs
from tests.support.llm.token_trees import CHUNK_TOKENS, NUM_TOKENS, WIDTH, random_samples


def attend(queries, keys, mask):
    return F.scaled_dot_product_attention(queries, keys, keys, mask)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(24))
def test_a_tree_equals_separate_sequences(seed, monkeypatch):
    monkeypatch.setattr(token_tree, "BAND_QUERIES", 7)
    rng, generator = np.random.default_rng(seed), torch.Generator().manual_seed(seed)
    table = torch.randn(300, WIDTH, generator=generator, requires_grad=True)
    samples, window = random_samples(rng), (None, 4)[seed % 2]

    def head(hidden):
        return hidden @ table[-NUM_TOKENS:].T

    def own_mask(length):
        return torch.ones(length, length).tril().triu(1 - (window or length)).bool()

    found, expected, tops = [], [], []
    rows = pack_samples(samples, (1000, 60, 1)[seed % 3], shares=seed % 8 > 0)
    assert sorted(n for row in rows for n in row.numbers) == [*range(len(samples))]
    for row in rows:
        tokens_T, positions_T, places_L, labels_L = row.tensors()
        tree, inputs = token_tree.TokenTree(positions_T, "cpu"), table[tokens_T]
        inputs = (inputs + table[NUM_TOKENS + positions_T])[None, None]
        mask = window and own_mask(len(tokens_T))[None, None]
        parts = [
            attend(inputs[:, :, band.queries], inputs[:, :, band.keys_K], tree.mask(band, mask))
            for band in tree.bands
        ]
        hidden = torch.cat(parts, 2)[0]
        found.append(token_logprobs(head, hidden, places_L, labels_L[:, None], CHUNK_TOKENS)[:, 0])
        logprobs_LK, tokens_LK = top_logprobs(head, hidden, places_L, 9, NUM_TOKENS, CHUNK_TOKENS)
        tops.append(logprobs_LK[tokens_LK == labels_L[:, None]])
        for example in (each for number in row.numbers for each in samples[number].examples):
            ids, labels = (torch.from_numpy(example[key]) for key in ("input_ids", "labels"))
            inputs = table[ids] + table[NUM_TOKENS + torch.arange(len(ids))]
            logits = head(attend(inputs, inputs, own_mask(len(ids))))[:-1]
            expected.append(-F.cross_entropy(logits, labels[1:], reduction="none")[labels[1:] >= 0])
    found, expected, tops = map(torch.cat, (found, expected, tops))
    torch.testing.assert_close((found, tops), (expected, expected))
    weights = torch.randn(len(found), generator=generator)
    gradients = [torch.autograd.grad(each @ weights, table) for each in (found, expected)]
    torch.testing.assert_close(*gradients, atol=1e-4, rtol=1e-4)


def test_a_frozen_head_computes_the_logits_of_each_distinct_label_once():
    generator, sizes = torch.Generator().manual_seed(0), []
    table = torch.randn(NUM_TOKENS, WIDTH, generator=generator)
    hidden = torch.randn(1, 6, WIDTH, generator=generator, requires_grad=True)
    places_L, labels_L = torch.tensor([[4, 1, 4, 4, 0, 5], [2, 0, 1, 2, 2, 1]])

    def head(rows):
        sizes.append(rows.shape[1])
        return rows @ table.T

    found = frozen_head_logprobs(head, hidden, places_L, labels_L, 2)
    expected = -F.cross_entropy(hidden[0, places_L] @ table.T, labels_L, reduction="none")
    weights = torch.randn(6, generator=generator)
    gradients = [torch.autograd.grad(each @ weights, hidden) for each in (found, expected)]
    torch.testing.assert_close((found, gradients[0]), (expected, gradients[1]))
    assert sizes == [2, 2, 1]
