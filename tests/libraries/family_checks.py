"""Compares what Coterie does with a model folder with what transformers and PEFT do.

Run some columns on some families or model types, or on `families` or `others`:

    python -m tests.libraries.family_checks --columns generation,export gemma4-e type:mamba2
"""

from __future__ import annotations

import argparse
import functools
import gc
import json
import logging
import shutil
import tempfile
import time
import traceback
import warnings
from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from typer import Exit
from typer.testing import CliRunner

from coterie.cli import app
from coterie.config.job import parse_job
from coterie.errors import CoterieError, JobError, UserCodeError, quoted
from coterie.launch.start.choose_trainer import launch
from coterie.llm.generation.engine import EngineOptions
from coterie.llm.generation.request import Request, Sampling
from coterie.llm.models.description import head_of
from coterie.llm.models.model import initialize_adapter
from coterie.serving.loading.load_engine import load_engine
from coterie.serving.stages import generation_keeper
from coterie.tasks.fine_tuning import LanguageModel
from coterie.training.sharded_state import trained_tensors
from tests.libraries.architectures import CannotBuild, architectures, save_architecture
from tests.libraries.families import FAMILIES, NUM_TEXT_TOKENS, save_family, transformers
from tests.split.threads import use_threads
from tests.support.llm.split_generation import Cluster

peft = pytest.importorskip("peft")

WORKS, REFUSED, CRASHES, DIFFERS = "works", "refused", "crashes", "differs"
COLUMNS = ("fine_tuning", "generation", "split_training", "split_serving", "export")
NUM_STEPS, LEARNING_RATE, RANK, SEED = 2, 0.05, 2, 3
NEW_TOKENS, CHUNK_TOKENS, HISTORY_TOKENS = 6, 13, 1000
TOLERANCE = 2e-3  # of a log-probability, or relative to the largest change of a weight
RECORDS = [{"prompt": f"{n}?", "completion": "ab, cd"[: 2 * n] * n} for n in (1, 2, 3)]


@dataclass(frozen=True)
class Outcome:
    kind: str
    reason: str = ""
    measured: dict[str, Any] = field(default_factory=dict)


class Differs(Exception):
    """Coterie gave another result than transformers."""


class Checks:
    """The checks of the model in `folder`. They write to `root`."""

    def __init__(self, folder: Path, root: Path, num_stages: int = 2, has_lora: bool = True):
        self.folder, self.root = folder.resolve(), root.resolve()
        self.num_stages, self.has_lora = num_stages, has_lora
        self._runs, self._generated, self._trained = {}, {}, None
        root.mkdir(parents=True, exist_ok=True)
        (root / "chats.jsonl").write_text("".join(json.dumps(each) + "\n" for each in RECORDS))

    def run(self, column: str, shows_traceback: bool = False) -> Outcome:
        try:
            with pytest.MonkeyPatch.context() as self._patch:
                self._patch.setattr(gc, "collect", lambda *_: 0)  # It would take most of the time.
                return Outcome(WORKS, measured=getattr(self, column)() or {})
        except Differs as error:
            return Outcome(DIFFERS, str(error))
        except Exception as error:
            if shows_traceback:
                traceback.print_exc()
            return Outcome(REFUSED if _is_refusal(error) else CRASHES, quoted(error))

    def fine_tuning(self):
        """Train on one device, and compare the weights and the loss with those of PEFT."""
        return self._check_training(None)

    def split_training(self):
        """Train on several agents. The steps of SGD show the gradients."""
        use_threads(self._patch)
        return self._check_training(self.num_stages)

    def generation(self):
        """Compare concurrent requests with chunked prompts, and then a conversation's turns."""
        engine = load_engine(self.folder, options=EngineOptions(max_batch_tokens=CHUNK_TOKENS))
        self._check_responses(engine, PROMPTS)
        counts, head = [], head_of(engine.module)
        forward = head.forward
        head.forward = lambda rows: counts.append(rows[..., 0].numel()) or forward(rows)
        self._check_responses(engine, [PROMPTS[1], PROMPTS[1][::-1]])
        is_batched = counts.count(2) >= NEW_TOKENS - 2 and len(counts) <= NEW_TOKENS + 2
        return {"is_batched": is_batched, "recomputed": self._second_turn(), "path": engine.path}

    def split_serving(self):
        """Compare concurrent requests on several agents, also when their prompts come again."""
        self._patch.setattr(generation_keeper, "BATCH_TOKENS", CHUNK_TOKENS)
        cluster = Cluster(self.folder, "abcdefgh"[: self.num_stages])
        with cluster.running(num_stages=self.num_stages):
            self._check_responses(cluster.engine, PROMPTS)
            self._check_responses(cluster.engine, [PROMPTS[0] + PROMPTS[1]])

    def export(self):
        """Open the adapter and the merged model of a run with plain transformers and PEFT."""
        run = self._train(None)
        trained = self._adapted(weights := _trained_weights(run))
        trained.load_state_dict(weights, strict=False)
        expected = _logits(trained)
        merged = _export(run, self.root / "merged", *(["--merge"] if self.has_lora else []))
        _check_drop_in(merged, self.folder, len(weights) // 2 if self.has_lora else None)
        _compare("the merged model's logits", _logits(_load(merged)), expected)
        if self.has_lora:
            adapter = _export(run, self.root / "adapter")
            opened = peft.PeftModel.from_pretrained(_load(self.folder), adapter)
            _compare("the adapter's logits", _logits(opened), expected)

    def _job(self, num_stages):
        task = {
            "kind": "language_model",
            "model": str(self.folder),
            "train": "chats.jsonl",
            "validation": 0,
            "lora": RANK if self.has_lora else None,
            "precision": "float32",
            "max_grad_norm": None,
            "stages": num_stages,
        }
        optimizer = {"call": "torch.optim:SGD", "with": {"lr": LEARNING_RATE}}
        job = {"name": "run", "task": task, "optimizer": optimizer, "batch": len(RECORDS)}
        job |= {"until": {"steps": NUM_STEPS}, "agents": num_stages or 1, "seed": SEED}
        return parse_job(job | {"root": str(self.root)})

    def _train(self, num_stages):
        if num_stages not in self._runs:
            run = launch(self._job(num_stages), self.root / "runs", None, lambda event: None)
            if run.exit_code:
                raise RuntimeError(run.summary.get("error"))
            self._runs[num_stages] = run
        return self._runs[num_stages]

    def _check_training(self, num_stages):
        run = self._train(num_stages)
        weights = _trained_weights(run)
        self._trained = self._trained or self._train_plainly(weights)
        before, after, loss = self._trained
        changes = {name: float((after[name] - before[name]).abs().max()) for name in after}
        if not any(changes.values()):
            raise Differs("Training changes no weight.")
        for name, change in changes.items():
            error = float((weights.get(name, before[name]) - after[name]).abs().max())
            if not error <= 1e-6 + TOLERANCE * max(changes.values()) ** 0.5 * change**0.5:
                raise Differs(f"{name} differs by {error:.2g} after a change of {change:.2g}.")
        _compare("the loss", torch.tensor(run.summary["metrics"]["test_loss"]), loss)
        idle = {".".join(n.split(".")[-5:-3]) for n, c in changes.items() if not c and "_B" in n}
        return {"idle": sorted(idle)} if idle else {}

    def _adapted(self, weights):
        """Return the class that the folder names, with an adapter on the layers of `weights`."""
        if not self.has_lora:
            return _load(self.folder)
        layers = {name.removeprefix("base_model.model.").split(".lora_")[0] for name in weights}
        config = peft.LoraConfig(r=RANK, lora_alpha=2 * RANK, target_modules=sorted(layers))
        with warnings.catch_warnings(action="ignore"):
            model = peft.get_peft_model(_load(self.folder), config)
        if names := {n for n, p in model.named_parameters() if p.requires_grad} ^ weights.keys():
            raise Differs(f"The adapter and the class that the base names differ in {min(names)}.")
        return model

    def _train_plainly(self, weights):
        """Return the weights before and after training on separate examples, and the last loss."""
        model = self._adapted(weights)
        if self.has_lora:
            initialize_adapter(model, SEED)
        examples = LanguageModel("run", self._job(None).task, str(self.root)).examples
        trained = {name: p for name, p in model.named_parameters() if p.requires_grad and p.numel()}
        before = {name: value.detach().clone() for name, value in trained.items()}
        optimizer = torch.optim.SGD(trained.values(), LEARNING_RATE)
        for _ in range(NUM_STEPS):
            optimizer.zero_grad()
            _mean_loss(model.train(), examples.train).backward()
            optimizer.step()
        with torch.no_grad():
            loss = _mean_loss(model.eval(), examples.validation)
        return before, {name: value.detach() for name, value in trained.items()}, loss

    @functools.cached_property
    def _base(self):
        return _load(self.folder)

    def _generate_plainly(self, prompt, num_tokens):
        if (prompt, num_tokens) not in self._generated:
            output = self._base.generate(
                **_inputs(prompt),
                max_new_tokens=num_tokens,
                do_sample=False,
                eos_token_id=None,
                forced_eos_token_id=None,
                output_logits=True,
                return_dict_in_generate=True,
            )
            logprobs = torch.cat(output.logits).float().log_softmax(-1).amax(-1)
            self._generated[prompt, num_tokens] = output.sequences[0, len(prompt) :], logprobs
        return self._generated[prompt, num_tokens]

    def _check_responses(self, engine, prompts, num_tokens=NEW_TOKENS):
        for prompt, outputs in zip(prompts, _respond(engine, prompts, num_tokens), strict=True):
            tokens, logprobs = self._generate_plainly(prompt, num_tokens)
            outputs = outputs[: len(tokens)]  # Janus stops at its end token in any case.
            found, where = [each.token for each in outputs], f"after {len(prompt)} tokens"
            if found != tokens.tolist():
                raise Differs(f"The response {where} is {found}, not {tokens.tolist()}.")
            found = torch.tensor([each.logprob for each in outputs])
            _compare(f"the log-probabilities {where}", found, logprobs)

    def _second_turn(self):
        """Count the tokens of a history that the next turn computes again.

        The template has removed the end of the first prompt, as those of thinking models do.
        """
        engine = load_engine(self.folder)
        history = _tokens(min(HISTORY_TOKENS, engine.limits.context_tokens - 30), seed=9)
        (outputs,) = _respond(engine, [history + PROMPTS[1]], NEW_TOKENS)
        added = (*(each.token % NUM_TEXT_TOKENS for each in outputs), *PROMPTS[2][-8:])
        with _embedded_tokens(engine) as counts:
            self._check_responses(engine, [history + added], 1)
        return sum(counts) - len(added)


def _is_refusal(error):
    """A run that fails in any way before its first step is "refused", so its cause decides."""
    if isinstance(error, JobError):
        return not isinstance(error, UserCodeError)
    cause = error.__context__
    return isinstance(error, CoterieError) and cause is not None and _is_refusal(cause)


def _tokens(length, seed):
    generator = torch.Generator().manual_seed(seed)
    return tuple(torch.randint(3, NUM_TEXT_TOKENS, (length,), generator=generator).tolist())


PROMPTS = [_tokens(37, 0), _tokens(3, 1), _tokens(18, 0) + _tokens(3, 2)]


def _load(folder):
    (name,) = json.loads((folder / "config.json").read_text())["architectures"]
    model, report = getattr(transformers, name).from_pretrained(folder, output_loading_info=True)
    if report["missing_keys"]:
        raise Differs(f"{folder.name} lacks {min(report['missing_keys'])}.")
    return model


def _inputs(tokens):
    tokens = torch.as_tensor(tokens)[None]
    return {"input_ids": tokens, "attention_mask": torch.ones_like(tokens)}


@torch.no_grad()
def _logits(model):
    return model.eval()(**_inputs(PROMPTS[2]), use_cache=False).logits


def _mean_loss(model, examples):
    # The examples end after their last label, so that no later token is read by accident.
    rows = [model(**_inputs(each["input_ids"][:-1]), use_cache=False).logits for each in examples]
    labels = [torch.as_tensor(each["labels"][1:]) for each in examples]
    return F.cross_entropy(torch.cat(rows, 1)[0].float(), torch.cat(labels))


def _compare(name, found, expected):
    if not (error := float((found - expected).abs().max())) <= TOLERANCE:
        raise Differs(f"There is a difference of {error:.2g} in {name}.")


def _trained_weights(run):
    tensors = trained_tensors(run.folder, NUM_STEPS)
    return {name: tensors.read(name).clone() for name in tensors.index}


def _respond(engine, prompts, num_tokens):
    options = {"logprobs": 0, "ignore_eos": True}
    requests = [Request(each, Sampling(temperature=0), num_tokens, **options) for each in prompts]
    outputs, deadline_s = {engine.add(each): [] for each in requests}, time.monotonic() + 300
    while engine.num_requests:
        if time.monotonic() > deadline_s:
            raise TimeoutError("The engine does not finish its requests.")
        for number, output in engine.step():
            if isinstance(output, Exception):
                raise RuntimeError(output) from output
            outputs[number].append(output)
    return list(outputs.values())


@contextmanager
def _embedded_tokens(engine):
    """Count the tokens that the model embeds, whatever the engine says of itself."""
    counts, embedding = [], engine.module.get_input_embeddings()
    with embedding.register_forward_hook(lambda _, __, rows: counts.append(rows[..., 0].numel())):
        yield counts


def _export(run, folder, *flags):
    command = ["export", str(run.folder), "--step", str(NUM_STEPS), "--to", "huggingface"]
    result = CliRunner().invoke(app, [*command, "--out", str(folder), *flags])
    if result.exit_code:
        causes = [result.exception]
        while causes[-1].__context__ is not None and isinstance(causes[-1], SystemExit | Exit):
            causes.append(causes[-1].__context__)
        raise causes[-1]
    return folder


def _check_drop_in(merged, base, max_changed):
    from safetensors.torch import load_file

    if missing := {each.name for each in base.iterdir()} - {each.name for each in merged.iterdir()}:
        raise Differs(f"The merged folder lacks {min(missing)}.")
    found, expected = (json.loads((each / "config.json").read_text()) for each in (merged, base))
    # Each use of Zamba's shared block has its own adapter, so merging unties its weights.
    is_untied = expected["model_type"] == "zamba"
    if is_untied:
        expected["tie_word_embeddings"] = False
    if keys := [key for key in {*found, *expected} if found.get(key) != expected.get(key)]:
        raise Differs(f"The merged configuration differs in {min(keys)}.")
    found, expected = (load_file(each / "model.safetensors") for each in (merged, base))
    if is_untied:
        found = {name: each for name, each in found.items() if name in expected}
    if names := found.keys() ^ expected.keys():
        raise Differs(f"Only one of the base and the merged model has {min(names)}.")
    changed = [name for name in found if not torch.equal(found[name], expected[name])]
    if max_changed is not None and len(changed) > MAX_PARTS * max_changed:
        raise Differs(f"Merging {max_changed} layers changed {len(changed)} tensors.")
    if others := [name for name in changed if max_changed and found[name].ndim < 2]:
        raise Differs(f"Merging changed {others[0]}, which has no adapter.")


MAX_PARTS = 3  # Some files hold the parts of a layer that transformers fuses when it loads them.


def save_model(name: str, folder: Path) -> Path:
    """Save a family by its name, or a model type as `type:NAME`."""
    if name in FAMILIES:
        return save_family(name, folder)
    return save_architecture(name.removeprefix("type:"), folder)


def other_names() -> list[str]:
    """Return the model types that no family has."""
    classes = {family.architecture for family in FAMILIES.values()}
    return [f"type:{kind}" for kind, name in architectures().items() if name not in classes]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="+", help="families, type:NAME, `families` or `others`")
    parser.add_argument("--columns", default=",".join(COLUMNS))
    parser.add_argument("--stages", type=int, default=2)
    parser.add_argument("--full", action="store_true", help="train all weights, without LoRA")
    parser.add_argument("--traceback", action="store_true")
    parser.add_argument("--models", type=Path, help="a folder that keeps the models for next time")
    options = parser.parse_args()
    transformers.utils.logging.disable_progress_bar()
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore")
    groups, counts = {"families": FAMILIES, "others": other_names()}, Counter()
    for name in (each for given in options.names for each in groups.get(given, [given])):
        for column, outcome in _check_by_name(name, options):
            counts[column, outcome.kind] += 1
            details = outcome.reason[:600] or outcome.measured or ""
            print(name, column, outcome.kind, details, flush=True)
    for (column, kind), count in sorted(counts.items()):
        print(f"{column}: {count} {kind}")


def _check_by_name(name, options):
    with tempfile.TemporaryDirectory() as root:
        folder = (options.models or Path(root)) / name.removeprefix("type:")
        folder = folder.with_name(f"family-{name}") if name in FAMILIES else folder
        try:
            if not folder.exists():
                save_model(name, folder)
        except CannotBuild as error:
            shutil.rmtree(folder, ignore_errors=True)
            yield "building", Outcome("fails", str(error))
            return
        checks = Checks(folder, Path(root), options.stages, has_lora=not options.full)
        for column in options.columns.split(","):
            yield column, checks.run(column, options.traceback)


if __name__ == "__main__":
    main()
