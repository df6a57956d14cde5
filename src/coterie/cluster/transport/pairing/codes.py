"""Invitation codes, and the rules for when a code admits a machine."""

from __future__ import annotations

import re
import secrets
from collections.abc import Collection
from dataclasses import dataclass, field
from difflib import get_close_matches

from coterie.cluster.transport.pairing.words import WORDS
from coterie.errors import JoinError

NUMBERS = range(1, 100)
LIFETIME_S = 600.0
MAX_FAILURES = 5  # for all codes of a run together, so that new codes allow no further guesses
MAX_REMEMBERED = 30  # Older codes are reported as unknown instead of used or expired.


@dataclass(frozen=True)
class Code:
    """A public number that locates an invitation, and two secret words.

    >>> str(Code.parse(" 7 Maple-RIVER"))
    '7-maple-river'
    """

    number: int
    words: tuple[str, ...] = field(repr=False)

    def __str__(self) -> str:
        return "-".join((str(self.number), *self.words))

    @classmethod
    def draw(cls, taken: Collection[int] = ()) -> Code:
        """Return a random code whose number is not in `taken`."""
        number = secrets.choice([each for each in NUMBERS if each not in taken])
        return cls(number, (secrets.choice(WORDS), secrets.choice(WORDS)))

    @classmethod
    def parse(cls, text: str) -> Code:
        """Parse what a user typed, or raise JoinError before a typing error costs an attempt."""
        found = re.fullmatch(r"\W*([0-9]{1,2})\W*([a-z]\w*)\W+(\w+)\W*", text.lower())
        if found is None:
            raise JoinError(
                f"{text!r:.80} is not HOST:PORT or a code such as 7-maple-river. Use the code or "
                "the address that the run printed."
            )
        number, *words = found.groups()
        for word in words:
            if word not in WORDS:
                similar = get_close_matches(word, WORDS, n=1)
                advice = f"Did you mean {similar[0]!r}?" if similar else "Check its spelling."
                raise JoinError(f"No code contains the word {word!r:.40}. {advice}")
        return cls(int(number), tuple(words))


@dataclass
class CodeBook:
    """The codes of one run, of which at most one is valid. It reads no clock and has no lock."""

    current: Code | None = None
    expires_s: float = 0.0
    retired: dict[Code, str] = field(default_factory=dict)  # with the reason for refusing each
    num_failures: int = 0
    num_pending: int = 0

    @property
    def by_number(self) -> dict[int, Code]:
        return {code.number: code for code in (*self.retired, self.current) if code}

    @property
    def is_locked(self) -> bool:
        return self.num_failures >= MAX_FAILURES

    def issue(self, expires_s: float) -> Code:
        """Create a new invitation code that is valid until `expires_s`."""
        self.current = Code.draw(self.by_number)
        self.expires_s = expires_s
        return self.current

    def retire(self, reason: str) -> None:
        """Invalidate the current invitation code, and record the reason."""
        if self.current is not None:
            self.retired = dict([*self.retired.items(), (self.current, reason)][-MAX_REMEMBERED:])
            self.current = None

    def begin_attempt(self) -> bool:
        """Reserve an attempt if one is left, so that parallel guesses cannot exceed the limit."""
        if self.num_failures + self.num_pending >= MAX_FAILURES:
            return False
        self.num_pending += 1
        return True

    def end_attempt(self, is_correct: bool) -> None:
        self.num_pending -= 1
        self.num_failures += not is_correct
        if self.is_locked:
            self.retire("locked")

    def refusal(self, code: Code, now_s: float) -> str:
        """Return why a correctly typed code admits no machine, or "" if it admits one."""
        if code == self.current and now_s < self.expires_s:
            return ""
        return self.retired.get(code, "expired")
