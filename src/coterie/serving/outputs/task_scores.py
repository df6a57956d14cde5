"""Reads the labelled data of a Hub model's task, and computes the usual metrics of that task."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import accumulate
from pathlib import Path
from typing import Any
from unicodedata import category

import numpy as np

from coterie.config.hub_specs import Seq2SeqSpec
from coterie.config.installed import require_package
from coterie.config.task_specs import TEST_LOSS
from coterie.data.files.sources import DataSource, reading
from coterie.data.samples.arrays import as_objects
from coterie.data.samples.coco import annotation_files, average_precisions, read_coco
from coterie.data.samples.sample_files import warn
from coterie.errors import JobError
from coterie.llm.training_data.chat_forms import parse_cell
from coterie.llm.training_data.labelled_records import cell_text, read_labelled, text_pair
from coterie.machine.dependencies.torch_modules import eval_mode
from coterie.serving.models.hub_tasks import Detection, Labelling, Ranking, Tagging, Transcription
from coterie.serving.outputs.scores import Scores
from coterie.tasks.datasets.data_signature import INPUT
from coterie.tasks.hub.seq2seq import pair_losses, tokenize_pairs

Metrics = dict[str, float]
Span = tuple[int, int, str]
NUM_RANKED = 10


@dataclass
class TaskEvaluation:
    """Scores a model. `predict` takes it with inputs, their places, and the name of an output."""

    model: Any
    data: DataSource
    label: str
    predict: Callable[..., Any]
    spec: object = None  # the task of the model's run
    _inputs: Sequence[Any] = ()

    def scores(self) -> Scores:
        methods: dict[type, Callable[[], Metrics]] = {
            Transcription: self._speech,
            Tagging: self._entities,
            Labelling: self._labels,
            Ranking: self._ranking,
            Detection: self._objects,
        }
        metrics = methods.get(type(getattr(self.model, "hub_task", None)), self._texts)()
        values = {name: float(value) for name, value in metrics.items()}
        return Scores(values, {"samples": len(self._inputs)}, labels=[self.label])

    def _compare(self, columns: Sequence[str], output: str, parse: Callable[..., Any]) -> Any:
        """Return all labels and outputs. `parse` turns a folder and cells into input and label."""
        names = [*(self.model.columns or columns), self.label]
        if len(names) != len(columns) + 1:
            raise JobError(f"`columns` must name {len(columns)} of the file's columns. Correct it.")
        self._inputs, labels, places = zip(*read_labelled(self.data, names, parse), strict=True)
        found = self.predict(self.model, {INPUT: np.array(self._inputs, object)}, places, output)
        return [*labels], [*found]

    def _texts(self) -> Metrics:
        require_package("sacrebleu", "the evaluation of generated texts")
        from sacrebleu import corpus_chrf

        wanted, found = self._compare(["text"], "output", text_pair)
        metrics, module = {"chrf": corpus_chrf(found, [wanted]).score}, self.model.module
        if isinstance(self.spec, Seq2SeqSpec):  # Its run has printed the loss.
            given = self.model.tokenizer, module.config, self.spec.max_length
            pairs, _ = tokenize_pairs(self._inputs, wanted, *given)
            with eval_mode(module):
                metrics[TEST_LOSS] = float(sum(pair_losses(module, pairs)))
        return metrics

    def _speech(self) -> Metrics:
        require_package("jiwer", "the evaluation of transcripts")
        import jiwer

        def parse(folder: Path, name: Any, label: Any) -> tuple[Path, str]:
            if not (path := folder / cell_text(name)).is_file():
                raise JobError(f"There is no file {path}. Correct its name.")
            return path, cell_text(label)

        both = self._compare(["file_name"], "text", parse)
        wanted, found = ([*map(_spoken, each)] for each in both)
        return {"wer": jiwer.wer(wanted, found), "cer": jiwer.cer(wanted, found)}

    def _entities(self) -> Metrics:
        known = {*map(_entity_type, self.model.module.config.id2label.values())}

        def parse(_: Path, text: Any, label: Any) -> Any:
            has_tags = any(isinstance(each, str) for each in _list(label))
            text, spans = labelled_spans(_list(text) if has_tags else text, _list(label))
            _check_known([name for *_, name in spans], known)
            return text, (text, spans)

        wanted, found = self._compare(["text"], "entities", parse)
        spans = [labelled_spans(t, each)[1] for (t, _), each in zip(wanted, found, strict=True)]
        return _overlap([each for _, each in wanted], spans)

    def _labels(self) -> Metrics:
        is_image = self.model.inputs[0].content == "image"

        def parse(folder: Path, cell: Any, label: Any) -> tuple[Any, set[str]]:
            _check_known(names := [*map(str, _list(label))], self.model.hub_task.classes)
            return folder / cell_text(cell) if is_image else cell_text(cell), {*names}

        wanted, found = self._compare(["file_name" if is_image else "text"], "labels", parse)
        return _overlap(wanted, [{each["label"] for each in row} for row in found])

    def _ranking(self) -> Metrics:
        from sklearn.metrics import ndcg_score

        def parse(_: Path, query: Any, document: Any, label: Any) -> Any:
            pair = [cell_text(query), cell_text(document)]
            with suppress(ValueError, TypeError):
                if 0 <= float(label) < np.inf:
                    return pair, (query, float(label))
            raise JobError(f"The relevance is {label!r:.40}. Give a number of at least 0.")

        groups = defaultdict(list)
        both = self._compare(["text", "text_pair"], "output", parse)
        for (query, relevance), logits in zip(*both, strict=True):
            groups[query].append((relevance, logits[0]))
        ranked = [np.transpose(g) for g in groups.values() if g[1:] and max(g)[0]]
        need = "several documents, of which at least one is relevant"
        if not ranked:
            raise JobError(f"{self.data} has no query to rank. Give each query {need}.")
        if num_skipped := len(groups) - len(ranked):
            warn(self.data, [f"Skipped {num_skipped:,} of the queries, because each needs {need}."])
        scores = [ndcg_score([wanted], [found], k=NUM_RANKED) for wanted, found in ranked]
        return {f"ndcg@{NUM_RANKED}": float(np.mean(scores))}

    def _objects(self) -> Metrics:
        require_package("pycocotools", "the evaluation of a detector")
        files = [each for name in self.data.names for each in annotation_files(Path(name))]
        if len(files) != 1:
            choices = f" among {', '.join(map(str, files))}" * bool(files)
            raise JobError(f"A detector needs boxes in COCO's format. Name one JSON file{choices}.")
        coco, task = read_coco(files[0]), self.model.hub_task
        with reading(files[0]):
            _check_known(coco.used_classes, self.model.module.config.id2label.values())
        use = {"threshold": task.use.threshold or 0.0}  # The metric covers all thresholds.
        model = replace(self.model, hub_task=replace(task, use=task.use.model_copy(update=use)))
        self._inputs, places = coco.paths, [*map(str, coco.paths)]
        found = self.predict(model, {INPUT: as_objects(coco.paths)}, places, "objects", use)
        numbers = {name: number for number, name in enumerate(coco.classes)}
        objects = [
            [(numbers.get(o["label"], -1), o["score"], o["box"].values()) for o in each]
            for each in found
        ]
        return average_precisions(coco.annotations, objects)


def labelled_spans(text: Any, labels: list[Any]) -> tuple[str, set[Span]]:
    """Return a text and its entities, given as spans or as a tag for each of its words.

    >>> labelled_spans(["In", "New", "York"], ["O", "B-LOC", "I-LOC"])
    ('In New York', {(3, 11, 'LOC')})
    """
    spans: list[Span] = []
    try:
        if isinstance(text, str):
            for each in labels:  # Some tokenizers count the space before a word as a part of it.
                if not 0 <= each["start"] <= each["end"] <= len(text):
                    raise ValueError
                start = each["end"] - len(text[each["start"] : each["end"]].lstrip())
                spans.append((start, each["end"], str(each.get("label") or each["entity_group"])))
            return text, {*spans}
        starts = accumulate((len(word) + 1 for word in text[:-1]), initial=0)
        for start, word, tag in zip(starts, text, labels, strict=True):
            name = _entity_type(tag)
            continues = spans and spans[-1][1:] == (start - 1, name) and tag[:2] != "B-"
            if tag != "O":
                spans.append((spans.pop()[0] if continues else start, start + len(word), name))
        return " ".join(text), {*spans}
    except TypeError, LookupError, ValueError, AttributeError:
        raise JobError(
            "The entities cannot be read. Give objects with a `label`, and a `start` and an `end` "
            "within the text. A list of words needs a tag such as B-PER for each, not a number."
        ) from None


def _spoken(text: str) -> str:
    """Remove the case and the punctuation. A dash separates words.

    >>> _spoken("He's ill-disposed.")
    'hes ill disposed'
    """
    kept = (" " * (category(c) == "Pd") if category(c)[0] == "P" else c for c in text)
    return " ".join("".join(kept).lower().split())


def _entity_type(tag: str) -> str:
    return tag[2:] if tag.startswith(("B-", "I-")) else tag


def _overlap(wanted: Sequence[set[Any]], found: Sequence[set[Any]]) -> Metrics:
    num_right = sum(len(a & b) for a, b in zip(wanted, found, strict=True))
    num_wanted, num_found = sum(map(len, wanted)), sum(map(len, found))
    return {
        "f1": 2 * num_right / max(1, num_wanted + num_found),
        "precision": num_right / max(1, num_found),
        "recall": num_right / max(1, num_wanted),
    }


def _check_known(names: Sequence[str], known: Any) -> None:
    if unknown := {*names} - {*known}:
        choices = ", ".join(sorted({*known}))
        raise JobError(f"The model has no class {min(unknown)!r:.60}. Use one of {choices:.400}.")


def _list(cell: Any) -> list[Any]:
    """Read a list, which a table holds as JSON, as Python's text or as names with commas."""
    if cell is None or not (text := str(cell).strip()):
        raise JobError("The label is missing. Write [] if none applies, or remove the record.")
    cell = parse_cell(cell, starts=("[",))
    return cell if isinstance(cell, list) else [*filter(None, map(str.strip, text.split(",")))]
