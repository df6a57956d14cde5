"""Generate with Accelerate's disk offload, for each JSON line of a prompt and a length.

The weights keep the precision of their files, so that the fewest bytes are read for each token.
"""

from __future__ import annotations

import json
import sys
import time

import psutil
import torch
import transformers

WORKING_BYTES = 300_000_000  # for activations, the KV cache and the pages of the file being read


class Clock(transformers.generation.BaseStreamer):
    """Records the time of the prompt and of each token."""

    def __init__(self) -> None:
        self.times_s: list[float] = []

    def put(self, value: torch.Tensor) -> None:
        self.times_s.append(time.perf_counter())

    def end(self) -> None:
        pass


def main(folder: str, limit_bytes: str, offload_folder: str) -> None:
    load = transformers.AutoModelForCausalLM.from_pretrained
    tokenizer, process = transformers.AutoTokenizer.from_pretrained(folder), psutil.Process()
    weight_bytes = int(limit_bytes) - process.memory_info().rss - WORKING_BYTES
    model = load(
        folder, device_map="auto", max_memory={"cpu": weight_bytes}, offload_folder=offload_folder
    )
    # Weights that stay mapped from their file would be evicted and read again for each token.
    for parameter in model.parameters():
        parameter.data = parameter.data.clone()
    print(json.dumps("disk" in getattr(model, "hf_device_map", {}).values()), flush=True)
    for prompt, num_tokens in map(json.loads, sys.stdin):
        tokens, clock = torch.tensor([prompt]), Clock()
        before_bytes = process.io_counters().read_bytes
        (output,) = model.generate(
            tokens,
            attention_mask=torch.ones_like(tokens),
            do_sample=False,
            max_new_tokens=num_tokens,
            eos_token_id=None,
            suppress_tokens=tokenizer.all_special_ids,
            streamer=clock,
        )
        response = {
            "times_s": clock.times_s,
            "tokens": [tokenizer.decode(token) for token in output[len(prompt) :]],
            "disk_bytes": process.io_counters().read_bytes - before_bytes,
        }
        print(json.dumps(response), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
