"""Compare `coterie train FILE --label COLUMN` with histogram gradient boosting on Adult.

Each repeat sets aside a random fifth of the rows as a test set that neither side sees. Both sides
train on the remaining rows with their defaults, so both hold out a further part for early stopping
or for choosing the best weights. Coterie's accuracy is computed from the output of `coterie
predict`, and its time includes starting the command and reading the file.

Needs the Adult table of Becker and Kohavi (CC BY 4.0) in COTERIE_DATA. A repeat takes about 30 s.
"""

from __future__ import annotations

import csv
import gzip
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np

from benchmarks.common.data import data_file
from benchmarks.common.report import make_parser, print_table, progress

SOURCE = "adult.data from https://archive.ics.uci.edu/dataset/2/adult and compress it with gzip"
NAMES = (
    *("age", "workclass", "fnlwgt", "education", "education-num", "marital-status", "occupation"),
    *("relationship", "race", "sex", "capital-gain", "capital-loss", "hours-per-week"),
    *("native-country", "income"),
)
CATEGORICAL = [1, 3, 5, 6, 7, 8, 9, 13]


def read_adult() -> np.ndarray:
    with gzip.open(data_file("adult/adult.data.gz", SOURCE), "rt") as file:
        return np.array([row for row in csv.reader(file, skipinitialspace=True) if row])


def boosting(train: np.ndarray, test: np.ndarray, seed: int) -> tuple[np.ndarray, float]:
    """Return the predictions for the test rows, and the seconds that training took."""
    from sklearn.compose import make_column_transformer
    from sklearn.ensemble import HistGradientBoostingClassifier
    from sklearn.preprocessing import OrdinalEncoder

    began_s = time.perf_counter()
    encoder = OrdinalEncoder(handle_unknown="use_encoded_value", unknown_value=np.nan)
    columns = make_column_transformer((encoder, CATEGORICAL), remainder="passthrough")
    model = HistGradientBoostingClassifier(
        categorical_features=list(range(len(CATEGORICAL))), random_state=seed
    ).fit(columns.fit_transform(train[:, :-1]).astype(float), train[:, -1])
    train_s = time.perf_counter() - began_s
    return model.predict(columns.transform(test[:, :-1]).astype(float)), train_s


def ours(train: np.ndarray, test: np.ndarray, seed: int) -> tuple[np.ndarray, float]:
    """Return the same for the commands that a user would type."""
    with tempfile.TemporaryDirectory() as folder:

        def coterie(*words: str) -> str:
            command = [sys.executable, "-m", "coterie.cli", *words]
            return subprocess.check_output(command, cwd=folder, text=True)

        for name, rows in (("adult.csv", train), ("new.csv", test[:, :-1])):
            with Path(folder, name).open("w", newline="") as file:
                csv.writer(file).writerows([NAMES[: rows.shape[1]], *rows])
        began_s = time.perf_counter()
        coterie("train", "adult.csv", "--label", "income", "--seed", str(seed))
        train_s = time.perf_counter() - began_s
        printed = csv.DictReader(coterie("predict", "adult", "new.csv").splitlines())
    return np.array([row["prediction"] for row in printed]), train_s


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--repeats", type=int, default=5, help="the number of random splits")
    num_repeats, table, rows = parser.parse_args().repeats, read_adult(), []
    for seed in range(num_repeats):
        test, train = np.split(np.random.default_rng(seed).permutation(table), [len(table) // 5])
        row = {}
        for name, fit in (("Coterie", ours), ("boosting", boosting)):
            predictions, train_s = fit(train, test, seed)
            row |= {f"{name} %": 100 * (predictions == test[:, -1]).mean(), f"{name} s": train_s}
        rows.append({**row, "difference in points": row["Coterie %"] - row["boosting %"]})
        progress(f"split {seed + 1} of {num_repeats}")
    print_table("Test accuracy on Adult", rows)


if __name__ == "__main__":
    main()
