"""Chooses the code, the weights and the extras for the image of a Kubernetes deployment."""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from coterie.config.language_model import LanguageModelSpec
from coterie.config.overrides import with_overrides
from coterie.config.yaml_io import read_mapping, write_yaml
from coterie.data.pretrained.base_files import stored_base_files
from coterie.data.pretrained.model_files import ADAPTER_FILE, read_settings
from coterie.deploy.kubernetes.conventions import CODE
from coterie.deploy.kubernetes.image import BuildContext, public_paths
from coterie.deploy.kubernetes.serving import Serving
from coterie.errors import JobError
from coterie.runs.checkpoints.stored_weights import model_files
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.serving.loading.source import Source


def code_context(root: Path, out: Path, runs: Path) -> BuildContext:
    """Return the project's folder, without the links that lead to any other file."""
    if out == root:
        raise JobError(
            "--out is the folder with your code, so the keys would end up in the image. Choose "
            "another --out."
        )
    try:
        paths = public_paths(root, (out, runs))
    except OSError as error:
        raise JobError(
            f"Cannot read the folder with your code: {error}. Make that file readable, or move it."
        ) from None
    real = {path for path in paths if not path.is_symlink()}
    targets = {path: Path(os.path.realpath(path)) for path in paths if path not in real}
    omitted = [p for p, t in targets.items() if real.isdisjoint([t, *t.parents]) or not t.exists()]
    kept = [path for path in paths if path not in omitted]
    return BuildContext("code", root, kept, CODE, omitted_links=omitted)


def weights_contexts(found: Source, serving: Serving) -> list[BuildContext]:
    """Return the files that a server reads, including a base model that is a local folder."""
    found = replace(found, path=found.path.absolute())
    folder = found.path
    if folder.is_file():
        return [BuildContext("weights", folder.parent, [folder], serving.folder)]
    if found.is_run:
        paths = [*model_files(folder, found.weights(serving.step)), folder / EVENTS_FILE]
        paths += filter(None, [stored_base_files(folder)])
    else:
        paths = public_paths(folder)
    weights = BuildContext("weights", folder, paths, serving.folder)
    if (base := local_base(found)) is None:
        return [weights]
    # Its path on this machine could lie below one of the pod's mounts.
    target = f"{serving.folder}-base"
    if found.is_adapter:
        config = {**read_settings(folder / ADAPTER_FILE), "base_model_name_or_path": target}
        rewritten = {ADAPTER_FILE: json.dumps(config, indent=2)}
    else:
        job = read_mapping(folder / "job.yaml", "job")
        rewritten = {"job.yaml": write_yaml({**job, "task": {**job["task"], "model": target}})}
    return [
        BuildContext("base-model", base, public_paths(base), target),
        replace(weights, rewritten=rewritten),
    ]


def model_extras(found: Source, use: Sequence[str]) -> list[str]:
    """Return the extras with which a server reads a model and its raw inputs."""
    if found.is_huggingface:
        return ["llm", "tasks"]
    given = with_overrides({}, use, "--use")
    signature = found.signature()
    content = given.get("content") or (signature and signature.content)
    if content == "text" or "tokenizer" in given:
        return ["llm"]
    return ["images"] if content == "image" else []


def local_base(found: Source) -> Path | None:
    """Return the folder of a language model's base model, unless that comes from the Hub."""
    if found.is_adapter:
        name = str(read_settings(found.path / ADAPTER_FILE).get("base_model_name_or_path") or "")
        folders = [Path(name), found.path.resolve().parent / name] if name else []
    elif isinstance(found.spec, LanguageModelSpec):
        name = os.path.expanduser(found.spec.model)
        folders = [Path(found.find_root((), [name]), name)]
    else:
        return None
    return next((each.resolve() for each in folders if each.is_dir()), None)
