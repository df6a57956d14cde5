"""Only the model's limit or the machine's memory truncates the texts of a table."""

import numpy as np
import pytest

from coterie.data.features import text_tokens
from coterie.data.features.column_types import TypedColumn
from coterie.data.features.table_fitting import fit_columns
from coterie.data.tables.column import Column

SHORT = ["it came late again", "it came in good time"]


@pytest.fixture
def fit(monkeypatch):
    def widths(cells, memory_bytes=16 << 30, num_columns=1):
        monkeypatch.setattr(text_tokens, "memory_limit_bytes", lambda: memory_bytes)
        inputs = {f"t{n}": TypedColumn({"type": "text"}, Column(cells)) for n in range(num_columns)}
        columns, _ = fit_columns(inputs, np.arange(len(cells)), notes := [])
        return [column["max_tokens"] for column in columns], notes

    return widths


def test_a_large_table_reads_as_many_words_as_a_small_one(fit):
    assert fit(SHORT * 200_000) == fit(SHORT * 100) == ([512], [])


def test_one_long_text_among_many_is_read_whole(fit):
    long = " ".join(f"w{n}" for n in range(900))
    assert fit([*SHORT * 20_000, long]) == ([1024], [])


def test_the_columns_share_the_memory_and_say_what_it_allows(fit):
    widths, notes = fit(SHORT * 65_536, memory_bytes=1 << 30, num_columns=2)
    assert widths == [128, 128]
    assert len(notes) == 2
    assert "memory limits the texts of t0 to 128" in notes[0]
