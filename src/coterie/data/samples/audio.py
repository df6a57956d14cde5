"""Decodes audio files, and the sound of videos, with FFmpeg's libraries."""

from __future__ import annotations

import io
from itertools import chain
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from coterie.errors import JobError

AUDIO = (
    *(".wav", ".mp3", ".flac", ".ogg", ".oga", ".opus", ".m4a", ".aac", ".aif", ".aiff", ".wma"),
    *(".amr", ".caf", ".mpga", ".webm", ".mp4", ".mov", ".mkv", ".avi"),
)
# Other formats include playlists, which would make FFmpeg open further files and URLs.
FORMATS = "wav,w64,mp3,flac,ogg,mov,aac,aiff,asf,amr,caf,matroska,avi"
MAX_HOURS = 10  # A small file of silence could otherwise fill the memory.
SAVE_AGAIN = "Save it as WAV, MP3, FLAC, Ogg or M4A."


def decode_audio(raw: bytes | Path | str, rate_hz: int) -> NDArray[np.float32]:
    """Return the sound of a file as one channel. A text is never taken for a path."""
    import av

    if isinstance(raw, str):
        raise JobError('The model reads audio files, not texts. Send a file, or {"b64": "..."}.')
    content = io.BytesIO(raw.read_bytes() if isinstance(raw, Path) else raw)
    resampler, samples = av.AudioResampler("flt", "mono", rate_hz), bytearray()
    try:
        options = {"format_whitelist": FORMATS}
        with av.open(content, "r", container_options=options, metadata_errors="ignore") as file:
            for frame in chain(file.decode(audio=0) if file.streams.audio else (), [None]):
                for part in resampler.resample(frame):
                    samples += part.to_ndarray().tobytes()
                if max((file.duration or 0) / 1e6, len(samples) / 4 / rate_hz) > MAX_HOURS * 3600:
                    raise JobError(f"The audio is longer than {MAX_HOURS} hours. Divide it.")
    except JobError:
        raise
    except (av.FFmpegError, ValueError) as error:
        raise JobError(f"The file is damaged or is not audio. {SAVE_AGAIN}") from error
    if not samples:
        raise JobError(f"The file has no sound. {SAVE_AGAIN}")
    return np.frombuffer(samples, np.float32)
