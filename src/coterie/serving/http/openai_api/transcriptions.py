"""Responds to requests for the transcript of an audio file."""

from __future__ import annotations

from typing import Any, Literal

import orjson

from coterie.data.samples.arrays import as_objects
from coterie.serving.http.openai_api.embeddings import Predict
from coterie.serving.http.parameters import Parameters, invalid, read_parameters
from coterie.serving.http.response import Response, json_response
from coterie.serving.http.uploads import is_upload, read_form
from coterie.serving.models.model import NOTICE, ServedModel
from coterie.serving.models.results_model import sample_warnings

TEXT = b"text/plain; charset=utf-8"
WARNING_HEADER = b"coterie-warning"  # for the formats that have no field for it


class TranscriptionParameters(Parameters):
    NEUTRAL = {"stream": "false", "timestamp_granularities[]": "segment"}  # noqa: RUF012

    language: str = ""
    response_format: Literal["json", "verbose_json", "text", "srt", "vtt"] = "json"
    temperature: Literal["0", "0.0"] = "0"


def read_transcription(content_type: bytes, body: bytes) -> tuple[TranscriptionParameters, bytes]:
    """Return the fields and the file of a form."""
    parts = read_form(content_type, body) if is_upload(content_type) else []
    if len(files := [content for field, _, content in parts if field == "file"]) != 1:
        raise invalid("Send a form with one `file`, as with curl -F file=@talk.mp3.", "file")
    given = [(name, each) for name, _, each in parts if name != "file" and each]
    texts = [(name, each.decode(errors="replace")) for name, each in given]
    fields = dict(each for each in texts if each not in TranscriptionParameters.NEUTRAL.items())
    return read_parameters(TranscriptionParameters, orjson.dumps(fields)), files[0]


async def transcribe(
    parameters: TranscriptionParameters, audio: bytes, model: ServedModel, predict: Predict
) -> Response:
    form = parameters.response_format
    given = {"input": audio, "language": parameters.language, "is_verbose": form == "verbose_json"}
    outputs = await predict(model, {name: as_objects([each]) for name, each in given.items()})
    found, segments = {"text": outputs["text"][0]}, outputs["segments"][0]
    if form == "verbose_json":
        found |= {"language": outputs["language"][0], "duration": outputs["duration"][0]}
        found["segments"] = [{"id": number, **each} for number, each in enumerate(segments)]
    if form.endswith("json"):
        return json_response(found | sample_warnings(outputs))
    text = f"{found['text']}\n" if form == "text" else subtitles(segments, form == "vtt")
    notice = outputs[NOTICE][0].encode("ascii", "backslashreplace")
    return Response(text.encode(), TEXT, [(WARNING_HEADER, notice)] if notice else ())


def subtitles(segments: list[dict[str, Any]], is_vtt: bool) -> str:
    r"""Write segments in the format SubRip or WebVTT.

    >>> subtitles([{"start": 0, "end": 3661.5, "text": "Hi"}], is_vtt=False)
    '1\n00:00:00,000 --> 01:01:01,500\nHi\n\n'
    """

    def clock(seconds: float) -> str:
        minutes, ms = divmod(round(seconds * 1000), 60_000)
        return f"{minutes // 60:02}:{minutes % 60:02}:{ms // 1000:02}{',.'[is_vtt]}{ms % 1000:03}"

    return "WEBVTT\n\n" * is_vtt + "".join(
        f"{number}\n{clock(each['start'])} --> {clock(each['end'])}\n{each['text']}\n\n"
        for number, each in enumerate(segments, 1)
    )
