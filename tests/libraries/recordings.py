"""Damaged and unusual recordings, each of which began as silence with a beep every second.

`python -m tests.libraries.recordings` prints what FFmpeg's command makes of each of them.
"""

import functools
import io
import struct
import subprocess
import tempfile
from fractions import Fraction
from pathlib import Path

import av
import numpy as np

RATE_HZ = 16000
BARE_MP3 = (("id3v2_version", "0"), ("write_xing", "0"))
CODECS = {
    **{"wav": "pcm_s16le", "w64": "pcm_s16le", "aiff": "pcm_s16be", "caf": "pcm_s16le"},
    **{"mp3": "libmp3lame", "flac": "flac", "ogg": "libopus", "webm": "libopus"},
    **{"adts": "aac", "mp4": "aac", "matroska": "flac", "asf": "wmav2", "avi": "pcm_s16le"},
    **{"mpeg": "mp2", "mpegts": "mp2"},
}


def beeps(seconds, rate_hz):
    times_s = np.arange(round(seconds * rate_hz)) / rate_hz
    return np.float32(0.5 * np.sin(2 * np.pi * 440 * times_s) * (abs(times_s % 1 - 0.6) < 0.1))


@functools.cache
def encode(form, seconds=4, rate_hz=16000, layout="mono", options=(), **more):
    """Encode beeps. From `shift[0]` on, the timestamps are `shift[1]` seconds later."""
    shift_from_s, shift_s = more.get("shift", (0, 0))
    with tempfile.TemporaryDirectory() as folder:
        with av.open(str(path := Path(folder, "file")), "w", form, dict(options)) as file:
            codec = more.get("codec", CODECS[form])
            tracks = [
                file.add_stream(codec, rate_hz, layout=layout) for _ in range(more.get("tracks", 1))
            ]
            for number, track in enumerate(tracks):
                track.bit_rate = 32000 * track.layout.nb_channels
                if number == more.get("default"):
                    track.disposition = av.stream.Disposition.default
            if "video_s" in more:
                add_video(file, more["video_s"])
            for number, track in enumerate(tracks):
                sound = beeps(seconds, rate_hz) * (number == more.get("default", 0))
                rows = np.tile(sound, (track.layout.nb_channels, 1))
                for start in range(0, len(sound), rate_hz // 10):
                    part = rows[:, start : start + rate_hz // 10].copy()
                    frame = av.AudioFrame.from_ndarray(part, "fltp", layout)
                    frame.sample_rate, frame.pts = rate_hz, start
                    mux(file, track.encode(frame), shift_from_s, shift_s)
                mux(file, track.encode(None), shift_from_s, shift_s)
        return path.read_bytes()


def mux(file, packets, shift_from_s, shift_s):
    for packet in packets:
        if shift_s and (not shift_from_s or packet.pts * packet.time_base >= shift_from_s):
            packet.pts = packet.dts = packet.pts + int(shift_s / packet.time_base)
        file.mux(packet)


def add_video(file, seconds):
    video = file.add_stream("mpeg4", 2, width=16, height=16)
    for number in range(2 * seconds):
        frame = av.VideoFrame.from_ndarray(np.zeros((16, 16, 3), np.uint8))
        frame.pts, frame.time_base = number, Fraction(1, 2)
        file.mux(video.encode(frame))
    file.mux(video.encode(None))


def cut(content, fraction=0.55):
    return content[: int(fraction * len(content))]


def aac_offset(num_frames):
    """Return where a frame begins. The sizes of frames depend on the CPU that encodes them."""
    with av.open(io.BytesIO(encode("adts"))) as file:
        return [packet.pos for packet in file.demux()][num_frames]


def overwritten_aac():
    content, start, stop = encode("adts"), aac_offset(30) + 7, aac_offset(46)
    return content[:start] + b"\xaa" * (stop - start) + content[stop:]


def spoil(content, at=0.5, fill=b"\xaa", num_bytes=600):
    start = int(at * len(content))
    return content[:start] + fill * num_bytes + content[start + num_bytes :]


def spoil_packets(content, from_s, to_s):
    """Overwrite the packets of a period, but not the container's structure."""
    with av.open(io.BytesIO(content)) as file:
        found = [(p.pts * p.time_base, bytes(p)) for p in file.demux(audio=0) if p.size]
    spoiled = bytearray(content)
    position = 0
    for time_s, packet in found:
        position = content.index(packet, position) + len(packet)
        if from_s <= time_s < to_s:
            spoiled[position - len(packet) : position] = b"\x55" * len(packet)
    return bytes(spoiled)


def with_data_size(size_bytes):
    before, name, after = encode("wav").partition(b"data")
    return before + name + struct.pack("<I", size_bytes) + after[4:]


def with_nan():
    content = encode("wav", codec="pcm_f32le")
    return content[:-128000] + struct.pack("<f", np.nan) * 100 + content[-127600:]


def bare_mp3(seconds=2, rate_hz=16000, layout="mono"):
    return encode("mp3", seconds, rate_hz, layout, BARE_MP3)


def fast_mp4():
    return encode("mp4", options=(("movflags", "faststart"),))


def tag(num_bytes):
    size = bytes(num_bytes >> shift & 127 for shift in (21, 14, 7, 0))
    return b"ID3\4\0\0" + size + bytes(num_bytes)


def cover():
    """Return a tag with random bytes, some of which look like the start of a frame."""
    return tag(30000)[:10] + np.random.RandomState(0).bytes(30000)


RECORDINGS = {
    "mp3 joined": lambda: 2 * encode("mp3", 2),
    "mp3 joined, with covers": lambda: 3 * (cover() + bare_mp3(1) + b"TAG" + bytes(125)),
    "mp3 joined and cut": lambda: encode("mp3", 2) + cut(encode("mp3")),
    "mp3 mono then stereo": lambda: bare_mp3() + bare_mp3(layout="stereo"),
    "mp3 with two rates": lambda: bare_mp3(2, 44100) + bare_mp3(),
    "mp3 with two bit rates": lambda: bare_mp3(6) + bare_mp3(2, layout="stereo") * 2,
    "mp3 cut": lambda: cut(encode("mp3")),
    "mp3 cut, with a large tag": lambda: tag(50000) + cut(encode("mp3")),
    "mp3 without its start": lambda: bare_mp3(4)[1001:],
    "mp3 overwritten": lambda: spoil(encode("mp3")),
    "mp3 with zeros": lambda: spoil(bare_mp3(4), fill=b"\0", num_bytes=2000),
    "mp3 with a tag at its end": lambda: encode("mp3") + b"TAG" + bytes(125),
    "wav cut": lambda: cut(encode("wav")),
    "wav from a pipe": lambda: with_data_size(0xFFFFFFFF),
    "wav with a size of 0": lambda: with_data_size(0),
    "wav with an outdated size": lambda: with_data_size(64000),
    "wav joined": lambda: 2 * encode("wav", 2),
    "wav with a long tag": lambda: encode("wav") + b"id3 " + struct.pack("<I", 9010) + tag(9000),
    "wav with NaN": with_nan,
    "wav with six channels": lambda: encode("wav", layout="5.1"),
    "wav from a telephone": lambda: encode("wav", rate_hz=8000, codec="pcm_mulaw"),
    "rf64 cut": lambda: cut(encode("wav", options=(("rf64", "always"),))),
    "w64 cut": lambda: cut(encode("w64")),
    "aiff cut": lambda: cut(encode("aiff")),
    "caf cut": lambda: cut(encode("caf")),
    "flac cut": lambda: cut(encode("flac"), 0.8),
    "flac overwritten": lambda: spoil(encode("flac"), 0.7),
    "ogg cut": lambda: cut(encode("ogg"), 0.7),
    "ogg chained": lambda: encode("ogg", 2) + encode("ogg", 2, layout="stereo"),
    "ogg with a bad page": lambda: spoil(encode("ogg"), 0.4),
    "ogg with a bad last page": lambda: spoil(encode("ogg"), 0.999, num_bytes=4),
    "aac mono then stereo": lambda: encode("adts", 2) + encode("adts", 2, layout="stereo"),
    "aac with two rates": lambda: encode("adts", 2, 44100) + encode("adts", 2),
    "aac overwritten": overwritten_aac,
    "aac cut": lambda: encode("adts")[: aac_offset(36) + 9],
    "m4a cut": lambda: cut(fast_mp4(), 0.7),
    "m4a without an index": lambda: cut(encode("mp4")),
    "m4a with bad packets": lambda: spoil_packets(fast_mp4(), 1.4, 2.0),
    "m4a with a gap": lambda: encode("mp4", shift=(2, 3)),
    "mp4 whose sound starts late": lambda: encode("mp4", shift=(0, 2), video_s=6),
    "mp4 with two tracks": lambda: encode("mp4", tracks=2),
    "webm cut": lambda: cut(encode("webm")),
    "webm with a gap": lambda: encode("webm", shift=(2, 15)),
    "webm from a browser": lambda: encode("webm", options=(("live", "1"),)),
    "mkv that starts at 100 s": lambda: encode("matroska", shift=(0, 100)),
    "mkv whose video is longer": lambda: encode("matroska", video_s=8),
    "mkv whose default is track 2": lambda: encode("matroska", tracks=2, default=1),
    "wma cut": lambda: cut(encode("asf")),
    "avi cut": lambda: cut(encode("avi")),
    "mpeg": lambda: encode("mpeg"),
    "mpeg joined": lambda: 2 * encode("mpeg", 2),
    "mpeg cut in a header": lambda: encode("mpeg")[: 4 * 2048 + 5],
    "ts cut": lambda: cut(encode("mpegts")),
    "ts with a bad start": lambda: spoil(encode("mpegts"), 0.014),
    "ts with a gap": lambda: encode("mpegts", shift=(2, 3)),
    "ts whose clock jumps": lambda: encode("mpegts", shift=(2, 3600)),
}
CHANGE_FORMAT = [name for name in RECORDINGS if " then " in name or "rates" in name]


def measure(samples):
    """Return the duration, and the times at which beeps begin, in seconds."""
    blocks = np.nan_to_num(samples[: len(samples) // 160 * 160]).reshape(-1, 160)
    loud_s = np.flatnonzero(abs(blocks).mean(1) > 0.1) / 100
    starts_s = loud_s[np.diff(loud_s, prepend=-1) > 0.3]
    return round(len(samples) / RATE_HZ, 2), starts_s.round(2).tolist()


def measure_with_ffmpeg(name):
    """Run the command. Its filter for timestamps would pad again at each change of format."""
    content = RECORDINGS[name]()
    follow = "" if name in CHANGE_FORMAT else "-af aresample=async=1:first_pts=0"
    with tempfile.TemporaryDirectory() as folder:
        (path := Path(folder, "file")).write_bytes(content)
        options = f"-vn {follow} -ac 1 -ar {RATE_HZ} -f f32le -"
        command = ["ffmpeg", "-v", "quiet", "-i", path, *options.split()]
        output = subprocess.run(command, capture_output=True, check=False).stdout
    return measure(np.frombuffer(output, np.float32)) if output else None


if __name__ == "__main__":
    for name in RECORDINGS:
        print(f"{name}: {measure_with_ffmpeg(name)}")
