"""The size of a language model, and machines for plans that split it."""

import itertools
from dataclasses import replace

from coterie.model_split import Generation, ModelSize, PartSize, StageMachine, Training

BLOCK = PartSize(67_000_000, 67_000_000, 16_800_000, 377_000, 50_000, 4096)
MODEL = ModelSize((BLOCK,) * 24, PartSize(*[100_000_000] * 3), 2048, 49152, 16)
LORA, CHAT = Training(1536, 128, 12), Generation(1024)


def machines(*memory_gb, speeds=(), **link):
    pairs = enumerate(itertools.zip_longest(memory_gb, speeds, fillvalue=1))
    return [
        StageMachine(f"m{n}", int(gb * 1e9), 400_000_000, speed * 5e10, speed * 1e10, **link)
        for n, (gb, speed) in pairs
    ]


SHARING = replace(MODEL, cut_values=tuple((cut, 2048) for cut in (*range(6), 20, 24)))
