"""Converts a sheet of an Excel workbook to CSV, so that both formats follow the same rules.

Hidden rows are read too, and a merged range has its value only in its first cell.
"""

from __future__ import annotations

import csv
import datetime
import functools
import io
import re
import warnings
import zipfile
from collections.abc import Iterator
from decimal import Decimal
from typing import Any

from coterie.config.installed import require_package
from coterie.data.files.size_limits import check_expansion
from coterie.data.progress import progress
from coterie.errors import JobError, quoted

_FORMULA = re.compile(rb"[<:]f[\s>/]")
_NOT_CALCULATED = re.compile(rb'fullCalcOnLoad="(1|true)"')
_LITERALS = re.compile(r'"[^"]*"|[\\_*].|\[[^\]]*\]')  # in a number format
_ESCAPED_CONTROL = re.compile("_x(00[01][0-9A-F])_")
MAX_ROWS = 1 << 20  # Excel's own limit
UNCALCULATED = "\udc01"  # No valid text has this surrogate. The cell's coordinate follows it.


def check_calculated(text: str) -> None:
    """Raise JobError if some rows of `sheet_as_csv` have a formula without a result."""
    if found := re.search(rf"{UNCALCULATED}(\w+)", text):
        raise JobError(
            f"The formula in cell {found[1]} has not been calculated. Open the workbook in a "
            "spreadsheet program, recalculate it, and save it."
        )


@functools.lru_cache(maxsize=1)  # `predict --id` reads a file twice.
def sheet_as_csv(content: bytes, name: str) -> str:
    """Return the named sheet, or the only visible one with values, with a record for each row."""
    require_package("openpyxl", "an Excel file")
    try:
        with warnings.catch_warnings(action="ignore"):  # They concern styles and extensions.
            rows = _read_sheet(content, name)
    except JobError, MemoryError:
        raise
    except Exception as error:  # openpyxl has no exception of its own for damaged content.
        raise JobError(
            f"The file is not a readable Excel workbook ({quoted(error):.200}). Save it again as "
            ".xlsx, without a password."
        ) from None
    text = io.StringIO()
    width = max(map(len, rows), default=0)
    writer = csv.writer(text, quoting=csv.QUOTE_ALL)
    for row in rows:
        writer.writerow(row and row + [""] * (width - len(row)))
        check_expansion(text.tell(), len(content))
    return text.getvalue()


def _read_sheet(content: bytes, name: str) -> list[list[str]]:
    from openpyxl import load_workbook

    with zipfile.ZipFile(io.BytesIO(content)) as archive:
        check_expansion(sum(each.file_size for each in archive.infolist()), len(content))
        parts = archive.namelist()
        has_formulas = any(_FORMULA.search(archive.read(n)) for n in parts if "sheet" in n)
        is_stale = any(_NOT_CALCULATED.search(archive.read(n)) for n in parts if "workbook" in n)
    book = load_workbook(io.BytesIO(content), read_only=True, data_only=True)
    sizes = {each.title: each.max_row or 0 for each in book.worksheets}
    sheet = _choose_sheet(book.worksheets, name)
    rows = []
    num_cells = 0
    with progress(f"Reading the rows of {sheet.title}", sizes[sheet.title]) as advance:
        for cells in _rows(sheet):
            rows.append([_text(cell) for cell in cells])
            while rows[-1] and not rows[-1][-1]:
                rows[-1].pop()
            num_cells += len(rows[-1])
            check_expansion(8 * num_cells, len(content))  # Gaps take up no space in the file.
            advance(1)
    if has_formulas:
        formulas = load_workbook(io.BytesIO(content), read_only=True)[sheet.title]
        for cell in _uncalculated(formulas, sheet, is_stale):
            row = rows[cell.row - 1]
            num_cells += max(0, cell.column - len(row))
            check_expansion(8 * num_cells, len(content))
            row += [""] * (cell.column - len(row))
            row[cell.column - 1] = UNCALCULATED + cell.coordinate
    return rows


def _rows(sheet: Any) -> Iterator[Any]:
    sheet.reset_dimensions()  # Some programs store a wrong size, which would cut off rows.
    for number, row in enumerate(sheet.iter_rows()):
        if number >= MAX_ROWS:
            raise ValueError(f"a sheet has more than {MAX_ROWS:,} rows")
        yield row


def _choose_sheet(sheets: list[Any], name: str) -> Any:
    if name:
        found = [each for each in sheets if each.title.casefold() == name.casefold()]
    else:
        visible = (each for each in sheets if each.sheet_state == "visible")
        found = [s for s in visible if any(c.value is not None for row in _rows(s) for c in row)]
    if len(found) == 1:
        return found[0]
    if not found and not name:
        raise JobError("The visible sheets of the workbook are empty. Check its path.")
    titles = [each.title for each in found or sheets]
    raise JobError(
        f"The workbook has the sheets {', '.join(titles):.500}. Name one of them, as in "
        f"'FILE.xlsx#{titles[0]}'."
    )


def _uncalculated(formulas: Any, values: Any, is_stale: bool) -> list[Any]:
    """Return the cells whose formulas were never calculated, and would read as empty or 0."""
    results = [
        value
        for rows in zip(_rows(formulas), _rows(values), strict=True)
        for formula, value in zip(*rows, strict=True)
        if formula.data_type == "f"
    ]
    if not is_stale or any(cell.value for cell in results):
        results = [cell for cell in results if cell.value is None and cell.data_type == "n"]
    return results


def _text(cell: Any) -> str:
    """Return a cell's unrounded value. Percentages and leading zeros stay as they are shown."""
    if (value := cell.value) is None or isinstance(value, str):
        return _ESCAPED_CONTROL.sub(lambda found: chr(int(found[1], 16)), value or "")
    shown = _LITERALS.sub("", cell.number_format or "").lower()
    if isinstance(value, datetime.datetime):
        return str(value if "h" in shown or value.time() != datetime.time() else value.date())
    if isinstance(value, datetime.timedelta):
        minutes, seconds = divmod(round(abs(value.total_seconds())), 60)
        return f"{'-' * (value.days < 0)}{minutes // 60:02}:{minutes % 60:02}:{seconds:02}"
    if type(value) in (int, float) and "%" in shown:
        return f"{Decimal(str(value)).scaleb(2):f}%"
    return (
        str(value).zfill(len(shown)) if type(value) is int and set(shown) == {"0"} else str(value)
    )
