"""Decodes audio files, and the sound of videos, as a player does, with FFmpeg's libraries."""

from __future__ import annotations

import io
import math
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.data.samples.audio_containers import (
    COPY_AGAIN,
    chained_parts,
    container_warning,
    ends_early,
    is_cut_mp3,
    skip_tags,
)
from coterie.errors import JobError

AUDIO = (
    *(".wav", ".mp3", ".flac", ".ogg", ".oga", ".opus", ".m4a", ".aac", ".aif", ".aiff", ".wma"),
    *(".amr", ".caf", ".mpga", ".webm", ".mp4", ".mov", ".mkv", ".avi", ".mpeg", ".mpg", ".ts"),
)
# Other formats include playlists, which would make FFmpeg open further files and URLs.
FORMATS = "wav,w64,mp3,flac,ogg,mov,aac,aiff,asf,amr,caf,matroska,avi,mpeg,mpegts"
UNTIMED_FORMATS = ("mp3", "aac", "amr")  # FFmpeg only estimates their timestamps and durations.
STREAM_FORMATS = ("ogg", "mpeg", "mpegts")  # Their clock may restart, and they state no duration.
MAX_HOURS = 10  # A small file of silence could otherwise fill the memory.
TOLERANCE_S = 0.1  # Timestamps may be this far off, as in FFmpeg's resampler.
MAX_STREAM_GAP_S = 10.0  # FFmpeg takes a longer gap in a stream for a restart of the clock.
MIN_MISSING_S = 0.25  # A header's duration may include the padding of the codec.
MAX_READ_ERRORS = 100
MAX_NAMED_TIMES = 3
SAMPLE_BYTES = 4
MIN_MIX_POWER = 0.01  # relative to that of the difference between two channels
CANCELLED = (
    "The two channels cancel each other, so the model gets almost no sound. Keep one of them with "
    '`ffmpeg -i FILE -af "pan=mono|c0=c0" mono.wav`.'
)
SAVE_AGAIN = "Save it as WAV, MP3, FLAC, Ogg or M4A."


@dataclass(frozen=True)
class Recording:
    """The sound of a file as one channel, and warnings about what is missing or left out."""

    samples: NDArray[np.float32]
    warnings: list[str]

    @property
    def nbytes(self) -> int:
        return self.samples.nbytes


def decode_audio(raw: bytes | Path | str, rate_hz: int) -> Recording:
    """Decode a file so that each sound is at its time. A text is never taken for a path."""
    import av

    if isinstance(raw, str):
        raise JobError('The model reads audio files, not texts. Send a file, or {"b64": "..."}.')
    content = raw.read_bytes() if isinstance(raw, Path) else bytes(raw)
    options = {"format_whitelist": FORMATS}
    timeline = _Timeline(rate_hz)
    faults = _Faults()
    for part in chained_parts(content):
        try:
            with av.open(io.BytesIO(part), "r", container_options=options) as file:
                _Player(file, part, timeline, faults).play()
        except JobError:
            raise
        except av.FFmpegError, ValueError:
            faults.stops_s.append(timeline.end_s)
    if not timeline.has_sound or not len(samples := timeline.samples()):
        is_damaged = faults.stops_s or faults.damage_s
        problem = "is damaged or is not audio" if is_damaged else "has no sound in a known format"
        raise JobError(f"The file {problem}. {SAVE_AGAIN}")
    if len(invalid := np.flatnonzero(~np.isfinite(samples))):
        samples[invalid] = 0
        faults.damage_s.append(invalid[0] / rate_hz)
    if timeline.mix_energy < MIN_MIX_POWER * timeline.difference_energy:
        faults.others.append(CANCELLED)
    return Recording(samples, [*dict.fromkeys(faults.describe())])


@dataclass
class _Faults:
    """Collects the faults of a recording with their times, and describes them as warnings."""

    damage_s: list[float] = field(default_factory=list)
    stops_s: list[float] = field(default_factory=list)
    gaps_s: list[float] = field(default_factory=list)
    jumps_s: list[float] = field(default_factory=list)
    silence_s: float = 0.0  # in all gaps together
    others: list[str] = field(default_factory=list)

    def describe(self) -> Iterator[str]:
        if self.damage_s:
            yield f"Damaged data is skipped at {_times(self.damage_s)}."
        if self.stops_s:
            yield f"The recording cannot be read beyond {_times(self.stops_s)}."
        if self.gaps_s:
            yield (
                f"Silence replaces {self.silence_s:.1f} s of missing sound at "
                f"{_times(self.gaps_s)}."
            )
        if self.jumps_s:
            yield (
                f"The timestamps jump at {_times(self.jumps_s)}. The sound is read without a "
                "break, so later times may differ from a player's."
            )
        yield from self.others


class _Timeline:
    """Joins frames of any format, and silence, into one channel."""

    def __init__(self, rate_hz: int) -> None:
        self.end_s = 0.0
        self.has_sound = False
        self.mix_energy = self.difference_energy = 0.0  # of the frames with two channels
        self._rate_hz = rate_hz
        self._content = bytearray()
        self._resampler: Any = None
        self._format: object = None

    def add(self, frame: Any) -> None:
        import av

        found = frame.format.name, frame.layout.name, frame.sample_rate
        if self._resampler is None or found != self._format:
            self._flush()
            self._resampler = av.AudioResampler("flt", "mono", self._rate_hz)
            self._format = found
        self._advance(frame.samples / frame.sample_rate)
        if frame.layout.nb_channels == 2 and frame.format.name not in ("s64", "s64p"):
            self._compare_channels(frame)  # PyAV has no array for 64-bit integers.
        frame.pts = None
        self._resample(frame)
        self.has_sound = True

    def add_silence(self, seconds: float) -> None:
        self._advance(seconds)
        self._flush()
        num_bytes = SAMPLE_BYTES * round(self.end_s * self._rate_hz)
        self._content += bytes(max(0, num_bytes - len(self._content)))

    def samples(self) -> NDArray[np.float32]:
        self._flush()
        return np.frombuffer(self._content, np.float32)

    def _advance(self, seconds: float) -> None:
        self.end_s += seconds
        _check_duration(self.end_s)

    def _compare_channels(self, frame: Any) -> None:
        values = frame.to_ndarray().astype(np.float64)
        if values.size and np.isfinite(values).all():
            left, right = values if frame.format.is_planar else values.reshape(-1, 2).T
            self.mix_energy += frame.samples * np.var(left + right)
            self.difference_energy += frame.samples * np.var(left - right)

    def _resample(self, frame: Any) -> None:
        for part in self._resampler.resample(frame):
            self._content += part.to_ndarray().tobytes()

    def _flush(self) -> None:
        if self._resampler is not None:
            self._resample(None)
            self._resampler = None


class _Player:
    """Adds the default track of an open file to a timeline, and notes its faults."""

    def __init__(self, file: Any, content: bytes, timeline: _Timeline, faults: _Faults) -> None:
        self._file = file
        self._content = content
        self._timeline = timeline
        self._faults = faults
        self._format = file.format.name.partition(",")[0]
        self._start_s = (file.start_time or 0) / 1e6
        self._origin_s = self._start_s - timeline.end_s  # the timestamp that belongs at 0 s
        self._earlier_s = timeline.end_s  # the duration of the files that this one was joined to
        self._tags_end = 0
        self._last_packet_s = 0.0  # the latest timestamp in any track, including video
        self._first_byte: int | None = None
        self._next_byte: int | None = None

    def play(self) -> None:
        import av

        tracks = self._file.streams.audio
        if not (known := [each for each in tracks if each.codec_context is not None]):
            return
        track = max(known, key=lambda each: bool(each.disposition & each.disposition.default))
        if len(tracks) > 1:
            number = [each.index for each in tracks].index(track.index) + 1
            self._faults.others.append(
                f"Only audio track {number} of {len(tracks)} is read. Save each other track as "
                "its own file."
            )
        if self._format not in (*UNTIMED_FORMATS, *STREAM_FORMATS):
            _check_duration((self._file.duration or 0) / 1e6 - max(0.0, self._start_s))
        for packet in chain(self._packets(track), [None]):  # None empties the decoder.
            try:
                frames = track.decode(packet)
            except av.FFmpegError:
                self._faults.damage_s.append(self._timeline.end_s)
                self._replace_with_silence(packet)
                continue
            for frame in frames:
                if frame.pts is not None and self._format not in UNTIMED_FORMATS:
                    self._follow(float(frame.pts * track.time_base))
                self._timeline.add(frame)
        warning = container_warning(self._content, self._format == "mpegts")
        if warning := warning or self._early_end(track):
            cut_s = self._timeline.end_s - MIN_MISSING_S  # A cut also damages the last packet.
            self._faults.damage_s = [each for each in self._faults.damage_s if each < cut_s]
            self._faults.others.append(warning)

    def _packets(self, track: Any) -> Iterator[Any]:
        import av

        for _ in range(MAX_READ_ERRORS):
            try:
                for packet in self._file.demux():
                    if packet.pts is not None:
                        end_s = float((packet.pts + (packet.duration or 0)) * packet.time_base)
                        self._last_packet_s = max(self._last_packet_s, end_s)
                    if not packet.size or packet.stream.index != track.index:
                        continue
                    if self._is_tag(packet):
                        self._replace_with_silence(packet)
                    else:
                        self._inspect(packet)
                        yield packet
                return
            except av.FFmpegError, IndexError:  # PyAV cannot index a track that begins late.
                self._faults.damage_s.append(self._timeline.end_s)
        self._faults.stops_s.append(self._timeline.end_s)

    def _is_tag(self, packet: Any) -> bool:
        """Check whether a packet is a tag between joined MP3 files, and note a cut file."""
        if self._format != "mp3" or packet.pos is None:
            return False
        if packet.pos >= self._tags_end:
            self._tags_end = skip_tags(self._content, packet.pos)
            if is_cut_mp3(self._content, self._tags_end):
                self._faults.others.append(f"One of the joined recordings ends early. {COPY_AGAIN}")
        return bool(packet.pos < self._tags_end)

    def _inspect(self, packet: Any) -> None:
        """Note damage that the demuxer or the decoder passes over without an error."""
        if self._format == "mp3":
            is_damaged = memoryview(packet)[0] == 0
        elif self._format == "aac":
            is_damaged = self._next_byte not in (None, packet.pos)
        else:  # The last packet of a WAV file without a size is always marked.
            is_damaged = packet.is_corrupt and self._format != "wav"
        if is_damaged:
            self._faults.damage_s.append(self._timeline.end_s)
        if packet.pos is not None:
            self._next_byte = packet.pos + packet.size
            if self._first_byte is None:
                self._first_byte = packet.pos

    def _replace_with_silence(self, packet: Any) -> None:
        if packet is not None and packet.duration and self._format in UNTIMED_FORMATS:
            self._timeline.add_silence(float(packet.duration * packet.time_base))

    def _follow(self, timestamp_s: float) -> None:
        """Fill a gap before a timestamp with silence. If the clock has jumped, just continue."""
        timeline = self._timeline
        now_s = timeline.end_s
        if abs(gap_s := timestamp_s - self._origin_s - now_s) <= TOLERANCE_S:
            return
        if self._format in STREAM_FORMATS:
            is_jump = gap_s > MAX_STREAM_GAP_S and timeline.has_sound
        else:  # A time beyond the end of the file is itself damaged.
            end_s = self._earlier_s + (self._file.duration or math.inf) / 1e6
            is_jump = now_s + gap_s > end_s + MAX_STREAM_GAP_S
        if gap_s < 0 or is_jump:
            self._origin_s += gap_s
            if timeline.has_sound:
                self._faults.jumps_s.append(now_s)
            return
        timeline.add_silence(gap_s)
        # The sound of a video may well begin after its first picture.
        if timeline.has_sound or not self._file.streams.video:
            self._faults.gaps_s.append(now_s)
            self._faults.silence_s += gap_s

    def _early_end(self, track: Any) -> str:
        found_s = self._timeline.end_s
        if self._format in STREAM_FORMATS:
            return ""
        if self._format == "matroska" or not track.duration:
            # The duration is that of the longest track, which may be the video.
            announced_s = (self._file.duration or 0) / 1e6
            found_s = max(found_s, self._last_packet_s)
        else:
            announced_s = float((track.duration + (track.start_time or 0)) * track.time_base)
            announced_s += self._earlier_s - self._start_s
        if self._format in UNTIMED_FORMATS:  # An estimate from the bit rate fits the file's size.
            size_bytes = len(self._content) - (self._first_byte or 0)
            if (announced_s - MIN_MISSING_S) * (track.bit_rate or 0) / 8 < size_bytes:
                return ""
        return ends_early(found_s, announced_s) if announced_s - found_s > MIN_MISSING_S else ""


def _check_duration(seconds: float) -> None:
    if seconds > MAX_HOURS * 3600:
        raise JobError(f"The audio is longer than {MAX_HOURS} hours. Divide it.")


def _times(times_s: list[float]) -> str:
    """Format the earliest times for a warning, and count the others.

    >>> _times([1.0, 1.01, 2.5, 3, 4, 5])
    '1.0 s, 2.5 s, 3.0 s and 2 more places'
    """
    names = [*dict.fromkeys(f"{each:.1f} s" for each in sorted(times_s))]
    num_more = len(names) - MAX_NAMED_TIMES
    more = f" and {num_more:,} more place{'s' * (num_more > 1)}" if num_more > 0 else ""
    return ", ".join(names[:MAX_NAMED_TIMES]) + more
