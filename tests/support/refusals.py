"""The text by which a test recognises a row of the table of unsupported combinations."""

from coterie.config.support import RESTRICTIONS


def refusal(key: str) -> str:
    """Return the start of a row's message, without any character that is special in a pattern."""
    row = RESTRICTIONS[key]
    if key.startswith("shared/"):
        return f"The script uses {row.feature}"
    return f"{row.kind} do not support {row.feature}".partition("(")[0]
