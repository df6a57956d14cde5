"""Random samples whose tokens share prefixes."""

import numpy as np

from coterie.llm.post_training.samples import Sample
from coterie.llm.training_data.chat_examples import IGNORED, Example

NUM_TOKENS, WIDTH, CHUNK_TOKENS = 3, 4, 5  # With few tokens, sequences also agree by chance.


def random_samples(rng, max_length=20):
    """Return samples whose examples repeat, extend or cut each other, and have gaps in labels."""
    sequences = [rng.integers(NUM_TOKENS, size=max_length)]
    for _ in range(11):
        earlier = sequences[rng.integers(len(sequences))][: rng.integers(max_length)]
        added = rng.integers(NUM_TOKENS, size=max(rng.integers(max_length), 2 - len(earlier)))
        sequences.append(np.concatenate([earlier, added]))
    examples = []
    for ids in sequences:
        is_label = rng.random(len(ids)) < 0.6
        is_label[rng.integers(1, len(ids))] = True
        examples.append(Example(input_ids=ids, labels=np.where(is_label, ids, IGNORED)))
    return [
        Sample(examples[a:b], 1) for a, b in ((0, 2), (2, 3), (3, 7), (7, 8), (8, 10), (10, 12))
    ]
