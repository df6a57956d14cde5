"""Compare `coterie train FILE --label COLUMN` with scikit-learn on tables with dates or text.

Each repeat sets aside a random fifth of the rows as a test set that neither side sees. Both sides
get all remaining rows, of which Coterie holds out a fifth to choose its best weights. The baseline
for dates is histogram gradient boosting, with the year, month, day, weekday, hour and minute as
columns. The baseline for text is TF-IDF with logistic regression, both with the default C = 1 and
with C = 10. The tables `calls` and `devices` were not used to choose Coterie's defaults.

Needs the public tables in the folder tables/ of COTERIE_DATA. A missing one is named with its
source.
"""

from __future__ import annotations

import csv
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

import numpy as np

from benchmarks.common.data import data_file
from benchmarks.common.report import make_parser, print_table


@dataclass(frozen=True)
class Table:
    file: str
    source: str
    columns: tuple[str, ...]  # A date comes first, and the label last.
    has_date: bool = False
    header: tuple[str, ...] | None = None  # for a file without one

    def read(self) -> np.ndarray:
        path = data_file(f"tables/{self.file}", self.source)
        tabs = {"delimiter": "\t", "quoting": csv.QUOTE_NONE} if path.suffix == ".tsv" else {}
        with path.open(newline="", encoding="utf-8") as file:
            rows = csv.DictReader(file, self.header, **tabs)
            return np.array([[row[name] for name in self.columns] for row in rows], object)


DAT8 = "https://github.com/justmarkham/DAT8"
RDATASETS = "https://vincentarelbundock.github.io/Rdatasets"
BIKE_INPUTS = (
    "season",
    "holiday",
    "workingday",
    "weather",
    "temp",
    "atemp",
    "humidity",
    "windspeed",
)
TABLES = {
    "bikes": Table(
        "bikeshare.csv",
        f"data/bikeshare.csv from {DAT8}",
        ("datetime", *BIKE_INPUTS, "count"),
        True,
    ),
    "births": Table("Births.csv", f"mosaicData/Births from {RDATASETS}", ("date", "births"), True),
    "calls": Table(
        "bank_calls.csv", f"fpp3/bank_calls from {RDATASETS}", ("DateTime", "Calls"), True
    ),
    "sms": Table(
        "sms.tsv", f"data/sms.tsv from {DAT8}", ("text", "label"), header=("label", "text")
    ),
    "banking": Table(
        "banking77.csv",
        "banking_data/train.csv from https://github.com/PolyAI-LDN/task-specific-datasets",
        ("text", "category"),
    ),
    "news": Table(
        "ag_news.csv",
        "data/ag_news_csv/test.csv from https://github.com/mhjabreel/CharCnn_Keras",
        ("title", "text", "topic"),
        header=("topic", "title", "text"),
    ),
    "tweets": Table(
        "labeled_data.csv",
        "labeled_data.csv from https://github.com/t-davidson/hate-speech-and-offensive-language",
        ("tweet", "class"),
    ),
    "devices": Table(
        "trump_tweets.csv", f"dslabs/trump_tweets from {RDATASETS}", ("text", "source")
    ),
}


def boosting(train: np.ndarray, test: np.ndarray, seed: int) -> dict[str, np.ndarray]:
    from sklearn.ensemble import HistGradientBoostingRegressor

    def features(rows: np.ndarray) -> np.ndarray:
        dates = map(datetime.fromisoformat, rows[:, 0])
        parts = [(d.year, d.month, d.day, d.weekday(), d.hour, d.minute) for d in dates]
        return np.hstack([parts, rows[:, 1:-1].astype(float)])

    model = HistGradientBoostingRegressor(random_state=seed)
    model.fit(features(train), train[:, -1].astype(float))
    return {"boosting": model.predict(features(test))}


def tf_idf(train: np.ndarray, test: np.ndarray, seed: int) -> dict[str, np.ndarray]:
    from sklearn.feature_extraction.text import TfidfVectorizer
    from sklearn.linear_model import LogisticRegression

    words = TfidfVectorizer()
    known = words.fit_transform(map(" ".join, train[:, :-1]))
    new = words.transform(map(" ".join, test[:, :-1]))
    models = {c: LogisticRegression(C=c, max_iter=1000, random_state=seed) for c in (1, 10)}
    return {f"TF-IDF, C = {c}": m.fit(known, train[:, -1]).predict(new) for c, m in models.items()}


def ours(table: Table, train: np.ndarray, test: np.ndarray, options: list[str]) -> np.ndarray:
    """Return the predictions of the commands that a user would type."""
    with tempfile.TemporaryDirectory() as folder:

        def coterie(*words: str) -> str:
            command = [sys.executable, "-m", "coterie.cli", *words]
            return subprocess.check_output(command, cwd=folder, text=True)

        for name, rows in (("rows.csv", train), ("new.csv", test)):
            with Path(folder, name).open("w", newline="", encoding="utf-8") as file:
                csv.writer(file).writerows([table.columns, *rows])
        coterie("train", "rows.csv", "--label", table.columns[-1], *options)
        printed = csv.DictReader(coterie("predict", "rows", "new.csv").splitlines())
    return np.array([row.get("prediction") or row["output"] for row in printed])


def compare(table: Table, seed: int, model: str) -> dict[str, float]:
    from sklearn.metrics import r2_score

    rows = table.read()
    test, train = np.split(np.random.default_rng(seed).permutation(rows), [len(rows) // 5])
    options = ["--seed", str(seed), *(["--model", model] if model and not table.has_date else [])]
    found = {"Coterie": ours(table, train, test, options)}
    found |= (boosting if table.has_date else tf_idf)(train, test, seed)
    if table.has_date:
        return {n: r2_score(test[:, -1].astype(float), p.astype(float)) for n, p in found.items()}
    return {name: 100 * (each == test[:, -1]).mean() for name, each in found.items()}


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--repeats", type=int, default=3, help="the number of random splits")
    parser.add_argument("--tables", nargs="+", choices=TABLES, default=[*TABLES], help="the tables")
    parser.add_argument("--model", default="", help="a pretrained encoder for the texts")
    options = parser.parse_args()
    for name in options.tables:
        rows = [compare(TABLES[name], seed, options.model) for seed in range(options.repeats)]
        print_table(f"Test {'R²' if TABLES[name].has_date else 'accuracy in %'} on {name}", rows)


if __name__ == "__main__":
    main()
