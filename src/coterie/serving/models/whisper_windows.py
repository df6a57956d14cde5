"""Transcribes a recording that is longer than Whisper's window.

The pipeline of transformers derives times from the tokens alone. If a window ends without a
timestamp, as it may before a silence, all later times are 30 s too early. `generate` knows where
each window began, so its segments are used instead.
"""

from __future__ import annotations

from typing import Any

import torch

NUM_BEAMS = 5  # the pipeline's default


def whole_features(pipeline: Any, samples: Any) -> Any:
    """Return the spectrogram of a whole recording, and its attention mask."""
    extractor = pipeline.feature_extractor
    return extractor(
        samples,
        sampling_rate=extractor.sampling_rate,
        truncation=False,
        padding="longest",
        return_attention_mask=True,
        return_tensors="pt",
    )


@torch.no_grad()
def transcribe_windows(pipeline: Any, samples: Any, options: dict[str, Any]) -> dict[str, Any]:
    """Return the `text` and the `chunks` in the form of the pipeline."""
    model = pipeline.model
    inputs = whole_features(pipeline, samples).to(device=model.device, dtype=model.dtype)
    num_beams = model.generation_config.to_diff_dict().get("num_beams", NUM_BEAMS)
    found = model.generate(**inputs, **options, num_beams=num_beams, return_segments=True)
    (segments,) = found["segments"]
    duration_s = len(samples) / pipeline.feature_extractor.sampling_rate
    last_special = model.generation_config.no_timestamps_token_id  # Timestamps follow it.

    def decode(*parts: dict[str, Any]) -> str:
        tokens = [n for each in parts for n in each["tokens"].tolist() if n < last_special]
        return str(pipeline.tokenizer.decode(tokens, skip_special_tokens=True))

    chunks = []
    for each in segments:
        times_s = tuple(min(round(float(each[key]), 2), duration_s) for key in ("start", "end"))
        if (text := decode(each)).strip():
            chunks.append({"timestamp": times_s, "text": text})
    return {"text": decode(*segments), "chunks": chunks}
