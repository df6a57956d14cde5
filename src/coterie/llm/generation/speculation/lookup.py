"""Drafts tokens by finding the end of a sequence earlier in the same sequence.

Each generated token shows whether the lookup would have predicted it. Acceptance rates are
therefore measured even while nothing is drafted.
"""

from __future__ import annotations

import itertools
import sys
from collections.abc import Sequence

from coterie.llm.generation.speculation.policy import Acceptance

# The initial acceptance rates after matches of 1, 2 to 3, 4 to 7, 8 to 15, and more tokens.
PRIORS = (0.2, 0.4, 0.6, 0.8, 0.9)
LONG_MATCH_TOKENS = 16


class Lookup:
    """Follows one sequence, and predicts what came after the longest match of its end.

    >>> lookup = Lookup()
    >>> lookup.follow([1, 2, 3, 4, 2, 5, 1, 2])
    >>> lookup.draft(3)
    (3, 4, 2)
    """

    def __init__(self) -> None:
        self._text = ""  # has a character for each token, because strings are fast to search
        self._match_end = self._match_length = 0
        self._acceptances = [*map(Acceptance, PRIORS)]

    def follow(self, tokens: Sequence[int]) -> None:
        """Read the tokens that the sequence has gained since the last call."""
        new = "".join(chr(token % sys.maxunicode) for token in tokens[len(self._text) :])
        if not self._text:
            self._text = new
            self._search()
            return
        for character in new:
            self._text += character
            is_right = self._match_length > 0 and self._text[self._match_end] == character
            if self._match_length:
                self._acceptance(self._match_length).add(is_right)
            if is_right:
                self._match_end, self._match_length = self._match_end + 1, self._match_length + 1
            else:
                self._search()

    def rates(self, num_tokens: int) -> list[float]:
        """Return the acceptance rate of each token of a draft, which is empty without a match."""
        lengths = range(self._match_length, self._match_length + num_tokens)
        return [self._acceptance(each).rate for each in lengths] if self._match_length else []

    def draft(self, num_tokens: int) -> tuple[int, ...]:
        """Return the tokens after the match, and repeat them if they reach the sequence's end."""
        following = self._text[self._match_end : self._match_end + num_tokens]
        return tuple(map(ord, itertools.islice(itertools.cycle(following), num_tokens)))

    def _acceptance(self, match_length: int) -> Acceptance:
        return self._acceptances[min(match_length, LONG_MATCH_TOKENS).bit_length() - 1]

    def _search(self) -> None:
        """Find the latest of the longest matches."""
        self._match_end = len(self._text)
        self._match_length = 0
        end = len(self._text) - 1
        for length in range(1, LONG_MATCH_TOKENS + 1):
            if (start := self._text.rfind(self._text[-length:], 0, end)) < 0:
                return
            self._match_end = end = start + length
            self._match_length = length
