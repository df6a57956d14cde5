"""Records that the base model is better than the best weights that a run has trained."""

from __future__ import annotations

from pathlib import Path

from coterie.machine.files.atomic_file import atomic_write
from coterie.runs.checkpoints.best_weights import read_score


def mark_outperformed(best: Path, is_outperformed: bool) -> None:
    """Set or remove the mark of a file of best weights. It does not apply to later ones."""
    score = read_score(best)
    if score is None or not is_outperformed:
        _mark_of(best).unlink(missing_ok=True)
        return
    with atomic_write(_mark_of(best)) as partial:
        partial.write_text(str(score.num_steps), "utf-8")


def outperformed_step(best: Path) -> str:
    """Return the step of a file of best weights if the base model is better, and otherwise ""."""
    if not _mark_of(best).exists() or (score := read_score(best)) is None:
        return ""
    step = str(score.num_steps)
    return step if _mark_of(best).read_text("utf-8") == step else ""


def base_model_remedy(step: str | int) -> str:
    """Say what to use instead of weights that the base model outperforms."""
    return (
        "Use the base model, or train again with a lower learning rate. To use the trained "
        f"weights anyway, pass --step {step}."
    )


def _mark_of(best: Path) -> Path:
    return best.with_name(f".outperformed-{best.stem}")
