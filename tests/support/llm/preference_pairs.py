"""Writes and reads files of preference pairs."""

import csv
import json

import pytest

from coterie.config.language_model import LanguageModelSpec
from coterie.llm.post_training.pair_forms import pair_headers, parse_pair
from coterie.llm.post_training.records import RecordReader


def turns(*texts, system=None):
    first = [{"role": "system", "content": system}] if system else []
    roles = ("user", "assistant") * len(texts)
    return first + [{"role": r, "content": t} for r, t in zip(roles, texts, strict=False)]


def reply(text):
    return [{"role": "assistant", "content": text}]


def sharegpt(*texts):
    return [{"from": ("human", "gpt")[n % 2], "value": text} for n, text in enumerate(texts)]


ONE, LONG, SYSTEM = turns("Q"), turns("Hi", "Hello", "Q"), turns("Q", system="S")


def save(folder, records, suffix=".jsonl"):
    path, names = folder / f"data{suffix}", [*records[0]]
    cells = [[v if isinstance(v, str) else json.dumps(v) for v in r.values()] for r in records]
    if suffix == ".jsonl":
        path.write_text("".join(json.dumps(each) + "\n" for each in records))
    elif suffix == ".csv":
        with path.open("w", newline="") as file:
            csv.writer(file).writerows([names, *cells])
    elif suffix == ".xlsx":
        book = pytest.importorskip("openpyxl").Workbook()
        for row in names, *cells:
            book.active.append(row)
        book.save(path)
    else:
        table = pytest.importorskip("pyarrow").Table.from_pylist(records)
        pytest.importorskip("pyarrow.parquet").write_table(table, path)
    return path


def read(path, parse=parse_pair, headers=pair_headers, **keys):
    """Return the parsed records of a file, and the warnings."""
    spec = LanguageModelSpec(model="base", train=path.name, data_version=3, dpo={}, **keys)
    reader = RecordReader(spec, path.parent, headers(spec.chat_options))
    [(_, items)] = reader.read(spec.train, parse, True)
    return items, " ".join(reader.notes)
