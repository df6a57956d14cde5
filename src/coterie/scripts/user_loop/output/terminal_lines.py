"""Turns a program's output into the lines that a terminal would keep, without escape sequences."""

from __future__ import annotations

import re

MAX_LINE_CHARS = 100_000  # A longer line is continued in the next one.
MAX_REDRAWN_ROWS = 100
_CONTROL = re.compile(
    r"([\r\n\x08]|\x1b\[[0-?]{0,40}[@-~]|\x1b\][^\x07\x1b\n]{0,2000}(?:\x07|\x1b\\))"
)
_UNFINISHED_SEQUENCE = re.compile(r"\x1b(\[[0-?]{0,40})?\Z")
_CURSOR_UP = re.compile(r"\x1b\[(\d*)[AF]")
_ERASE_ROW = "\x1b[2K"


class TerminalLines:
    r"""Follows the cursor, so that a progress bar leaves one line however often it is redrawn.

    >>> terminal = TerminalLines()
    >>> terminal.write("10%\r100%\n\x1b[1mdone\x1b[0m\nloss"), terminal.unfinished
    (['100%', 'done'], ['loss'])
    """

    def __init__(self) -> None:
        self._rows = [""]
        self._cursor = 0
        self._is_at_start = False  # whether the next text replaces the cursor's row
        self._num_redrawn = 0  # rows above the cursor to which nested bars may return
        self._sequence = ""  # the start of an escape sequence

    @property
    def unfinished(self) -> list[str]:
        """The rows with text that may still change."""
        return [row for row in self._rows if row.strip()]

    def write(self, text: str) -> list[str]:
        """Add text, and return the lines that it finishes."""
        text = self._sequence + text
        self._sequence = found[0] if (found := _UNFINISHED_SEQUENCE.search(text)) else ""
        for index, part in enumerate(_CONTROL.split(text.removesuffix(self._sequence))):
            if index % 2:
                self._control(part)
            elif part:
                self._add(part)
        return self._take(max(0, self._cursor - self._num_redrawn))

    def settle(self) -> list[str]:
        """Return the lines above the cursor, which a bar has not returned to."""
        if self._cursor:
            self._num_redrawn = 0
        return self._take(self._cursor)

    def close(self) -> list[str]:
        """Return all remaining lines."""
        lines = [*self.settle(), *self.unfinished]
        self._rows = [""]
        return lines

    def _take(self, num: int) -> list[str]:
        lines = self._rows[:num]
        self._rows = self._rows[num:]
        self._cursor -= num
        return lines

    def _add(self, text: str) -> None:
        row = text if self._is_at_start else self._rows[self._cursor] + text
        rows = [row[at : at + MAX_LINE_CHARS] for at in range(0, len(row), MAX_LINE_CHARS)]
        self._rows[self._cursor : self._cursor + 1] = rows
        self._cursor = self._cursor + len(rows) - 1
        self._is_at_start = False

    def _control(self, code: str) -> None:
        self._is_at_start |= code in ("\r", "\n")
        if code == "\n":
            self._cursor += 1
            self._rows += [""] * (self._cursor == len(self._rows))
        elif code in ("\b", _ERASE_ROW):
            self._rows[self._cursor] = self._rows[self._cursor][:-1] if code == "\b" else ""
        elif up := _CURSOR_UP.fullmatch(code):
            num_below = len(self._rows) - 1 - self._cursor
            num = max(0, min(int(up[1] or 1), MAX_REDRAWN_ROWS - num_below))
            self._rows[:0] = [""] * (num - self._cursor)  # in place of finished lines
            self._cursor = max(0, self._cursor - num)
            self._is_at_start = True
            self._num_redrawn = num_below + num
