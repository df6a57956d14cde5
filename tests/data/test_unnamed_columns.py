"""Values that are not read because their column has no name are reported."""

from coterie.launch.jobs.table_job import table_job


def notes(folder, last_cell):
    rows = [f"{n},{'ab'[n % 2]},{n * n % 17},{last_cell if n == 5 else ''},," for n in range(40)]
    (folder / "t.csv").write_text("\n".join([",y,x,,,", *rows]), "utf-8")
    _, lines = table_job(folder / "t.csv", folder, "y", [], None)
    return [line for line in lines if "no name" in line]


def test_values_below_an_empty_header_cell_are_reported(tmp_path):
    (note,) = notes(tmp_path, "the rest of a text")
    assert note.startswith("Column 4 has no name")


def test_an_index_and_empty_margins_are_not_reported(tmp_path):
    assert not notes(tmp_path, "")
