"""Computes the language of a transcript, and the fields that OpenAI's API gives each segment.

As in that API, a segment has the scores of the window of audio in which it was decoded. Shape
suffixes: T is the number of tokens or frames, V of the vocabulary, and F of spectrogram features.
"""

from __future__ import annotations

import bisect
import itertools
import math
import zlib
from typing import Any

import torch
from torch import Tensor

from coterie.serving.models.whisper_windows import transcribe_windows, whole_features

Segment = dict[str, Any]
UNDETERMINED = "und"  # the code of ISO 639 for an unknown language
NO_SCORES = "The model gives no `avg_logprob` and `no_speech_prob`, so they are 0."


class Details:
    """Transcribes one recording. Subclasses observe what they need to score its segments."""

    warnings: tuple[str, ...] = (NO_SCORES,)

    def __init__(self, pipeline: Any) -> None:
        self.pipeline = pipeline

    def transcribe(self, samples: Any, options: dict[str, Any]) -> Any:
        """Return the `text`, and any timed `chunks`."""
        if options.get("return_timestamps"):
            return transcribe_windows(self.pipeline, samples, options)
        return self.pipeline(samples, **options)

    def describe(self, samples: Any, segments: list[Segment], language: str | None) -> Segment:
        """Return the `language` and the completed `segments` of the transcript."""
        completed = self._complete(segments, 0, *self._scores())
        return {"language": language or UNDETERMINED, "segments": completed}

    def _scores(self) -> tuple[float, float]:
        return 0.0, 0.0

    def _tokens(self, text: str) -> list[int]:
        return [*self.pipeline.tokenizer(text, add_special_tokens=False, verbose=False).input_ids]

    def _complete(
        self, window: list[Segment], seek: int, avg_logprob: float, no_speech_prob: float
    ) -> list[Segment]:
        text = " ".join(each["text"] for each in window).encode()
        shared = {
            "seek": seek,
            "temperature": 0.0,
            "avg_logprob": avg_logprob,
            "compression_ratio": len(text) / len(zlib.compress(text)),
            "no_speech_prob": no_speech_prob,
        }
        return [{**each, "tokens": self._tokens(each["text"]), **shared} for each in window]


class CtcDetails(Details):
    """Scores the frames that emit a token. A recording has no speech if all frames are blank."""

    warnings = ()
    _num_emitting = 0
    _emitting_logprob = _blank_logprob = 0.0

    def transcribe(self, samples: Any, options: dict[str, Any]) -> Any:
        with self.pipeline.model.register_forward_hook(self._observe):
            return super().transcribe(samples, options)

    def _observe(self, module: object, arguments: object, returned: Any) -> None:
        logprobs_TV = returned["logits"][0].float().log_softmax(-1)
        blank = self.pipeline.tokenizer.pad_token_id
        best_T, tokens_T = logprobs_TV.max(-1)
        self._num_emitting += int((tokens_T != blank).sum())
        self._emitting_logprob += float(best_T[tokens_T != blank].sum())
        self._blank_logprob += float(logprobs_TV[:, blank].sum())

    def _scores(self) -> tuple[float, float]:
        return self._emitting_logprob / max(1, self._num_emitting), math.exp(self._blank_logprob)


class WhisperDetails(Details):
    """Scores the text of each window in one more forward pass."""

    warnings = ()

    def __init__(self, pipeline: Any) -> None:
        super().__init__(pipeline)
        self._config = pipeline.model.generation_config
        self._frame_s = 1 / pipeline.feature_extractor.sampling_rate
        self._frame_s *= pipeline.feature_extractor.hop_length
        self._seeks = [0]  # the first frame of each window
        self._is_timed = False

    def transcribe(self, samples: Any, options: dict[str, Any]) -> Any:
        def note_window(progress: Tensor) -> None:
            self._seeks.append(int(progress[0, 0]))

        self._is_timed = options["return_timestamps"]
        return super().transcribe(samples, {**options, "monitor_progress": note_window})

    @torch.inference_mode()
    def describe(self, samples: Any, segments: list[Segment], language: str | None) -> Segment:
        model, extractor = self.pipeline.model, self.pipeline.feature_extractor
        if self._is_timed:
            found = whole_features(self.pipeline, samples)
        else:
            found = extractor(samples, sampling_rate=extractor.sampling_rate, return_tensors="pt")
        features_1FT = found["input_features"]

        def window_at(seek: int) -> Tensor:
            part_1FT = features_1FT[..., seek : seek + extractor.nb_max_frames]
            padding = 0, extractor.nb_max_frames - part_1FT.shape[-1]
            return torch.nn.functional.pad(part_1FT, padding).to(model.device, model.dtype)

        prompt = [self._config.decoder_start_token_id]
        if known := getattr(self._config, "lang_to_id", None):
            if not language:
                token = int(model.detect_language(window_at(0))[0])
                language = next(name for name in known if known[name] == token).strip("<|>")
            prompt += known[f"<|{language.lower()}|>"], self._config.task_to_id["transcribe"]
        completed = []
        for seek, group in itertools.groupby(segments, self._seek_of):
            scores = self._score(window_at(seek), prompt, window := [*group], seek)
            completed += self._complete(window, seek, *scores)
        return {"language": language or "en", "segments": completed}

    def _seek_of(self, segment: Segment) -> int:
        frame = round(segment["start"] / self._frame_s)
        return self._seeks[bisect.bisect_right(self._seeks, frame) - 1]

    def _tokens(self, text: str) -> list[int]:
        return super()._tokens(f" {text}") if text else []

    def _score(
        self, features_1FT: Tensor, prompt: list[int], window: list[Segment], seek: int
    ) -> tuple[float, float]:
        """Return the mean log-probability of a window's text, and its probability of no speech."""
        model, untimed = self.pipeline.model, self._config.no_timestamps_token_id
        tokens = [*prompt] if self._is_timed else [*prompt, untimed]
        for each in window:
            # The tokens of timestamps follow that one, and count pairs of frames.
            steps = (round((each[key] / self._frame_s - seek) / 2) for key in ("start", "end"))
            start, end = (min(untimed + 1 + max(0, n), model.config.vocab_size - 1) for n in steps)
            text = self._tokens(each["text"])
            tokens += [start, *text, end] if self._is_timed else text
        tokens_T = torch.tensor(tokens[: model.config.max_target_positions], device=model.device)
        logits_1TV = model(features_1FT, decoder_input_ids=tokens_T[None])["logits"]
        logprobs_TV = logits_1TV[0].float().log_softmax(-1)
        chosen_T = logprobs_TV[:-1].gather(1, tokens_T[1:, None])[:, 0]
        text_T = chosen_T[tokens_T[1:] < self.pipeline.tokenizer.eos_token_id]
        no_speech = untimed - 1
        return float(text_T.sum()) / max(1, len(text_T)), float(logprobs_TV[0, no_speech].exp())


def details_for(pipeline: Any) -> Details:
    """Return the details that suit a pipeline's model."""
    if pipeline.model.config.model_type == "whisper":
        return WhisperDetails(pipeline)
    is_ctc = pipeline.type.startswith("ctc") and pipeline.tokenizer.pad_token_id is not None
    return CtcDetails(pipeline) if is_ctc else Details(pipeline)
