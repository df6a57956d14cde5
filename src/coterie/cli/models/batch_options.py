"""The options of `predict`, and those that it shares with `evaluate`."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from typer import Option

from coterie.cli.machines.machine_options import Invite
from coterie.cli.models.model_options import Bits, ModelOptions, RayAddress
from coterie.cli.option_groups import MAX_NEW_TOKENS_FLAGS
from coterie.cli.output import Encoding, Memory
from coterie.launch.inference.batch_settings import BatchSettings, PredictSettings


@dataclass(frozen=True)
class BatchOptions(ModelOptions, BatchSettings):
    encoding: Encoding = ""
    agents: Annotated[
        int | None, Option(metavar="N", min=0, help="Compute in N local processes.")
    ] = None
    invite: Invite = False
    listen: Annotated[
        str, Option(metavar="HOST:PORT", help="Let machines join at this address.")
    ] = ""
    keys: Annotated[
        Path | None, Option(metavar="DIR", help="Use the keys from `coterie keys`.")
    ] = None
    engine: Annotated[str, Option(metavar="local|ray", help="Where the agents run.")] = "local"
    ray_address: RayAddress = ""


@dataclass(frozen=True)
class PredictOptions(BatchOptions, PredictSettings):
    out: Annotated[
        Path | None,
        Option(metavar="FILE", help="Write a .csv, .json, .jsonl, .parquet or .npy file."),
    ] = None
    id_column: Annotated[
        str, Option("--id", metavar="COLUMN", help="An input column to copy into the predictions.")
    ] = ""
    outputs: Annotated[str, Option(metavar="NAME,...", help="Write only these outputs.")] = ""
    probabilities: Annotated[
        bool, Option("--probabilities", help="Add the probability of every class.")
    ] = False
    resume: Annotated[bool, Option("--resume", help="Continue an interrupted `--out`.")] = False
    max_errors: Annotated[
        int,
        Option(metavar="N", min=0, help="Continue after up to N bad rows, which get an `error`."),
    ] = 0
    max_tokens: Annotated[
        int | None,
        Option(*MAX_NEW_TOKENS_FLAGS, metavar="N", min=1, help="Cut responses off after N tokens."),
    ] = None
    temperature: Annotated[
        float,
        Option(metavar="T", min=0, max=100, help="Sample responses. With 0, they are greedy."),
    ] = 0.0
    top_p: Annotated[
        float | None, Option(metavar="P", min=0, max=1, help="The threshold of nucleus sampling.")
    ] = None
    seed: Annotated[int, Option(metavar="N", min=0, help="The random seed for sampling.")] = 0
    schema: Annotated[
        Path | None, Option(metavar="FILE", help="A JSON schema that each response must follow.")
    ] = None
    bits: Bits = None
    memory: Memory = None
    stages: Annotated[
        str, Option(metavar="N|auto", help="Split a language model's layers over N agents.")
    ] = ""
