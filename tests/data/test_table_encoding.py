import numpy as np
import pytest

from coterie.config.table_spec import TableSpec
from coterie.data.features.table_encoding import (
    encode_labelled,
    read_columns,
    record_cells,
    unfamiliar_values,
)
from coterie.data.features.table_fitting import fit_table
from coterie.data.features.table_split import LabelledRows, Split
from coterie.data.tables.csv_table import parse_csv
from coterie.errors import JobError

AGE = {"name": "age", "bins": [0, 20, 60], "fill": 10}
JOB = {"name": "job", "categories": ["clerk", "None"]}
SPEC = TableSpec(train="", label="y", classes=["no", "yes"], columns=[AGE, JOB])


def table(**columns):
    rows = [columns, *zip(*columns.values(), strict=True)]
    return parse_csv("\n".join(";".join(map(str, row)) for row in rows), ["y"])


def test_cells_are_encoded_as_the_job_declares():
    cells = table(age=["30,0", "?", 900, 5], job=[" CLERK", "", "none", "x"], y=["No", "yes"] * 2)
    inputs, targets, notes = encode_labelled(cells, SPEC, "")
    assert inputs.tolist() == [
        [1, 0.25, 0, 1, 0, 0],
        [0.5, 0, 1, 0, 0, 1],
        [1, 1, 0, 0, 1, 0],
        [0.25, 0, 0, 0, 0, 0],
    ]
    assert (targets.tolist(), notes) == ([0, 1, 0, 1], [])


def test_a_row_without_a_label_is_reported():
    _, targets, notes = encode_labelled(table(age=[1, 2], job=["", ""], y=["", "yes"]), SPEC, "")
    assert (targets.tolist(), notes) == ([1], ["Skipped 1 of 2 rows because y is missing: line 2."])


@pytest.mark.parametrize(
    ("age", "label", "error"),
    [("old", "no", "'old' in line 2, column age"), ("inf", "no", "'inf'"), (1, 1, "'1', first in")],
)
def test_wrong_cells_are_located(age, label, error):
    with pytest.raises(JobError, match=error):
        encode_labelled(table(age=[age], job=["clerk"], y=[label]), SPEC, "")


@pytest.mark.parametrize(
    ("column", "error"),
    [
        ({}, "needs either"),
        ({"bins": [1, 1]}, "must increase"),
        ({"bins": [0, 1], "other": True}, "`other` needs"),
        ({"categories": [1, "1"]}, "occurs twice"),
        ({"name": "y", "bins": [0, 1]}, "'y' occurs twice"),
    ],
)
def test_wrong_declarations_are_refused(column, error):
    with pytest.raises(ValueError, match=error):
        TableSpec(train="", label="y", columns=[{"name": "a", **column}])


def test_the_types_of_columns_are_found_and_useless_ones_are_named():
    rows = range(40)
    fitted = fit_table(
        table(
            row=rows,
            userId=[7 * n + 3 for n in rows],
            name=[f"person {n}" for n in rows],
            same=["a"] * 40,
            size=["1,5", "2,5", "NA", "4"] * 10,
            doors=["2", "4", "4", "5more"] * 10,
            color=["rare", *["red", "red", "Red", "?"] * 9, *["blue"] * 3],
            y=[10, 9] * 20,
        ),
        "y",
    )
    assert fitted.keys["classes"] == ["9", "10"]
    *_, size, doors, color = fitted.keys["columns"]
    assert (size["bins"], doors["categories"]) == ([1.5, 4], ["2", "4", "5more"])
    assert color == {
        "name": "color",
        "type": "category",
        "categories": ["blue", "red"],
        "other": True,
    }
    notes = " ".join(fitted.notes)
    assert [*fitted.reasons] == ["row", "userId", "name", "same"]
    for text in ("'Red'", "'5more'"):
        assert text in notes


def test_held_out_rows_do_not_affect_the_fit():
    labels = np.arange(50) * 1.5
    groups = np.arange(50)
    split = Split("group", "g")
    is_test = LabelledRows(table(g=groups), (), groups, labels).held_out(split)
    x = np.where(is_test, 1000, np.arange(50) % 5 + 2)
    cells = table(g=groups, x=x, y=np.where(is_test, -7, labels))
    keys = fit_table(cells, "y", split=split, unused="g").keys
    assert keys["columns"][0]["bins"] == [2, 6]
    assert keys["label_mean"] == pytest.approx(labels[~is_test].mean(), abs=0.01)


def test_the_objective_can_be_chosen():
    cells = table(x=[3, 5] * 10, y=[1, 2] * 10)
    assert fit_table(cells, "y").keys["classes"] == ["1", "2"]
    assert fit_table(cells, "y", is_classification=False).keys["label_std"] < 1


@pytest.mark.parametrize(
    ("x", "y", "error"),
    [
        ([*range(5, 29), "#DIV/0!"], [0, 1, 0, 1, 1] * 5, "'#DIV/0!' in line 26"),
        ([1, 2] * 5, ["a"] * 10, "only the value 'a'"),
        ([1, 2] * 15, [f"n{n}" for n in range(30)], "too many for classes"),
        ([1, 2, 4], [0, 1, 0], "too few"),
        ([1] * 10, [0, 1] * 5, "no usable input column"),
    ],
)
def test_tables_that_cannot_be_learned_are_refused(x, y, error):
    with pytest.raises(JobError, match=error):
        fit_table(table(x=x, y=y), "y")


def test_records_for_a_transform_get_decimal_points():
    cells = record_cells(table(size=["1,5", ""], y=["a,b", "007"]))
    assert cells.tolist() == [["1.5", "a,b"], ["", "007"]]


def test_an_outlier_does_not_flatten_the_other_values_of_a_small_table():
    cells = table(x=[*range(20, 80), 99999, 99999, -9999, -9999], y=[0, 1] * 32)
    spec = TableSpec(train="", **fit_table(cells, "y").keys)
    assert np.ptp(encode_labelled(cells, spec, "")[0][:60], axis=0).max() == 1


@pytest.mark.parametrize("codes", [["AA", "Aa", "aa"], ["11_2", "1_12", "2_1"]])
def test_codes_that_only_look_alike_stay_apart(codes):
    keys = fit_table(table(x=codes * 10, y=codes * 10), "y").keys
    assert keys["classes"] == keys["columns"][0]["categories"] == codes


def test_a_column_is_named_with_the_line_of_a_number_far_outside_its_bins():
    def notes(*ages):
        cells = table(age=ages, job=["clerk"] * len(ages), y=["no"] * len(ages))
        return unfamiliar_values(cells, read_columns(cells, SPEC.columns)[0], SPEC.columns)

    assert notes(-1, "?", 62) == []
    assert "age has 900 in line 3, which is outside the range" in notes(5, 900)[0]
