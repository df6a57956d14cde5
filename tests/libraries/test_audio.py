"""A recording has the duration and times that FFmpeg gives it, and its faults are named."""

import io
import wave

import pytest

from coterie.data.samples import audio
from coterie.data.samples.sample_files import expand_folder
from coterie.errors import JobError

pytest.importorskip("av")
from tests.libraries.recordings import CODECS, RATE_HZ, RECORDINGS, beeps, encode, measure

# The duration and the times of the beeps according to FFmpeg 5.1, and a part of our warning.
EXPECTED = {
    "mp3 joined": (4.11, [0.5, 1.5, 2.59, 3.59], ""),
    "mp3 joined, with covers": (3.67, [0.57, 1.86, 3.16], ""),
    "mp3 joined and cut": (4.25, [0.5, 1.5, 2.59, 3.59], "joined recordings ends early"),
    "mp3 mono then stereo": (4.18, [0.57, 1.57, 2.65, 3.65], ""),
    "mp3 with two rates": (4.1, [0.52, 1.52, 2.58, 3.58], ""),
    "mp3 with two bit rates": (
        10.26,
        [0.57, 1.57, 2.57, 3.57, 4.57, 5.57, 6.65, 7.65, 8.74, 9.74],
        "",
    ),
    "mp3 cut": (2.16, [0.5, 1.5], "ends after 2.2 of the 4.0 s"),
    "mp3 cut, with a large tag": (2.16, [0.5, 1.5], "ends after 2.2 of the 4.0 s"),
    "mp3 without its start": (3.85, [0.32, 1.32, 2.32, 3.32], ""),
    "mp3 overwritten": (3.85, [0.5, 1.5, 2.32, 3.32], "skipped at 2.0 s"),
    "mp3 with zeros": (3.56, [0.57, 1.57, 2.15, 3.03], "skipped at 2.1 s"),
    "mp3 with a tag at its end": (4.0, [0.5, 1.5, 2.5, 3.5], ""),
    "wav cut": (2.2, [0.5, 1.5], "ends after 2.2 of the 4.0 s"),
    "wav from a pipe": (4.0, [0.5, 1.5, 2.5, 3.5], ""),
    "wav with a size of 0": (4.0, [0.5, 1.5, 2.5, 3.5], ""),
    "wav with a long tag": (4.0, [0.5, 1.5, 2.5, 3.5], ""),
    "wav with NaN": (4.0, [0.5, 1.5, 2.5, 3.5], "skipped at 2.0 s"),
    "wav with six channels": (4.0, [0.5, 1.5, 2.5, 3.5], ""),
    "wav from a telephone": (4.0, [0.5, 1.5, 2.5, 3.5], ""),
    "rf64 cut": (2.2, [0.5, 1.5], "is incomplete"),
    "w64 cut": (2.2, [0.5, 1.5], "is incomplete"),
    "aiff cut": (2.2, [0.5, 1.5], "ends after 2.2 of the 4.0 s"),
    "caf cut": (2.2, [0.5, 1.5], "is incomplete"),
    "flac cut": (2.59, [0.5, 1.5, 2.5], "ends after 2.6 of the 4.0 s"),
    "flac overwritten": (4.0, [0.5, 1.5, 2.52, 3.5], "Silence replaces 0.9 s"),
    "ogg cut": (1.99, [0.5, 1.5], "is incomplete"),
    "ogg chained": (4.0, [0.5, 1.5, 2.5, 3.5], ""),
    "ogg with a bad page": (4.0, [0.5, 3.5], "Silence replaces 2.0 s"),
    "ogg with a bad last page": (3.99, [0.5, 1.5, 2.5, 3.5], "Damaged pages"),
    "aac mono then stereo": (4.22, [0.56, 1.56, 2.67, 3.67], ""),
    "aac with two rates": (4.15, [0.52, 1.52, 2.6, 3.6], ""),
    "aac overwritten": (3.07, [0.56, 1.56, 2.54], "skipped at 1.9 s"),
    "aac cut": (2.3, [0.56, 1.56], "skipped at 2.3 s"),
    "m4a cut": (2.56, [0.5, 1.5, 2.5], "ends after 2.6 of the 4.0 s"),
    "m4a with bad packets": (4.03, [0.5, 2.5, 3.5], "Silence replaces 0.6 s"),
    "m4a with a gap": (7.03, [0.5, 1.5, 5.5, 6.5], "Silence replaces 3.0 s"),
    "mp4 whose sound starts late": (6.03, [2.5, 3.5, 4.5, 5.5], ""),
    "mp4 with two tracks": (4.03, [0.5, 1.5, 2.5, 3.5], "Only audio track 1 of 2"),
    "webm cut": (2.58, [0.51, 1.51, 2.51], "ends after 2.6 of the 4.0 s"),
    "webm with a gap": (19.01, [0.51, 1.51, 17.51, 18.51], "Silence replaces 15.0 s"),
    "webm from a browser": (4.01, [0.51, 1.51, 2.51, 3.51], ""),
    "mkv that starts at 100 s": (4.0, [0.5, 1.5, 2.5, 3.5], ""),
    "mkv whose video is longer": (4.0, [0.5, 1.5, 2.5, 3.5], ""),
    "mkv whose default is track 2": (4.0, [0.5, 1.5, 2.5, 3.5], "Only audio track 2 of 2"),
    "wma cut": (2.18, [0.53, 1.53], "is incomplete"),
    "avi cut": (2.13, [0.5, 1.5], "is incomplete"),
    "mpeg": (4.03, [0.53, 1.53, 2.53, 3.53], ""),
    "mpeg joined": (4.03, [0.53, 1.53, 2.54, 3.54], "timestamps jump at 2.0 s"),
    "mpeg cut in a header": (2.09, [0.53, 1.53], "is incomplete"),
    "ts with a bad start": (3.89, [0.39, 1.39, 2.39, 3.39], "is incomplete"),
    "ts cut": (2.16, [0.53, 1.53], "is incomplete"),
    "ts with a gap": (7.03, [0.53, 1.53, 5.53, 6.53], "Silence replaces 3.0 s"),
    "ts whose clock jumps": (4.03, [0.53, 1.53, 2.53, 3.53], "timestamps jump at 2.1 s"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", EXPECTED)
def test_a_recording_is_read_as_ffmpeg_reads_it(name):
    duration_s, beeps_s, warning = EXPECTED[name]
    recording = audio.decode_audio(RECORDINGS[name](), RATE_HZ)
    found_s, found_beeps_s = measure(recording.samples)
    assert [found_s, *found_beeps_s] == pytest.approx([duration_s, *beeps_s], abs=0.1)
    assert warning in " ".join(recording.warnings)
    assert bool(recording.warnings) == bool(warning)


@pytest.mark.parametrize("name", sorted(RECORDINGS.keys() - EXPECTED.keys()))
def test_a_recording_that_ffmpeg_cannot_read_whole_is_refused(name):
    problem = "about 2.0 s more" if name.startswith("wav") else "damaged or is not audio"
    with pytest.raises(JobError, match=problem):
        audio.decode_audio(RECORDINGS[name](), RATE_HZ)


def test_zeros_after_a_wav_file_are_no_sound():
    assert audio.decode_audio(encode("wav") + bytes(10_000), RATE_HZ).warnings == []


@pytest.mark.parametrize("form", CODECS)
def test_a_whole_recording_has_no_warning(form):
    assert audio.decode_audio(encode(form, 1, 48000, "stereo"), RATE_HZ).warnings == []


@pytest.mark.parametrize("rate_hz", [16000, 44100])
def test_joined_flac_files_are_read_one_after_the_other(rate_hz):
    content = encode("flac", 2) + encode("flac", 2, rate_hz)
    recording = audio.decode_audio(content, RATE_HZ)
    assert (measure(recording.samples), recording.warnings) == ((4, [0.5, 1.5, 2.5, 3.5]), [])
    (warning,) = audio.decode_audio(content + RECORDINGS["flac cut"](), RATE_HZ).warnings
    assert "ends after 6.6 of the 8.0 s" in warning


def test_silence_counts_towards_the_longest_duration():
    content = encode("webm", options=(("live", "1"),), shift=(2, 11 * 3600))
    with pytest.raises(JobError, match="longer than 10 hours"):
        audio.decode_audio(content, RATE_HZ)


@pytest.mark.parametrize(("gain", "cancels"), [(-1, True), (-0.5, False), (0, False), (1, False)])
def test_channels_that_cancel_each_other_cause_a_warning(gain, cancels):
    with wave.open(content := io.BytesIO(), "wb") as file:
        file.setparams((2, 2, RATE_HZ, 0, "NONE", ""))
        file.writeframes((beeps(1, RATE_HZ)[:, None] * [30000, 30000 * gain]).astype("<i2"))
    assert audio.decode_audio(content.getvalue(), RATE_HZ).warnings == [audio.CANCELLED] * cancels


def test_a_transport_stream_in_a_folder_is_not_skipped(tmp_path):
    (tmp_path / "a.ts").touch()
    assert [each.path.name for each in expand_folder(tmp_path, is_audio=True)] == ["a.ts"]
