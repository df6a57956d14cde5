"""Decides whether the lowest or the highest value of a metric is best."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from functools import lru_cache
from itertools import pairwise

_LOWER = re.compile(
    r"loss(es)?|logloss|cost|err(ors?)?|r?ms(l?e|d)|nr?mse|ma[sd]?e|[sw]?mape|medae|sse|nll|bce"
    r"|crossentropy|perplexity|ppl|bp[bcd]|[wce]er|fid|kid|lpips|ece|brier|crps|kld?|divergence"
    r"|regret|fpr|fnr"
)
_HIGHER = re.compile(
    r"acc(uracy)?|f\d|fbeta|precision|recall|sensitivity|specificity|auc|auroc|aucpr|auprc|m?ap"
    r"|m?iou|dice|jaccard|r2|mcc|kappa|pearsonr?|spearmanr?|bleu|rougel?|meteor|chrf|ndcg|mrr"
    r"|psnr|ssim|likelihood|returns?|rewards?|success|ami|nmi|ari|alignment|uniformity"
)


@lru_cache(maxsize=1024)
def is_lower_better_by_name(name: str) -> bool | None:
    """Return the direction of a common metric, or None if the name does not decide it.

    >>> [is_lower_better_by_name(n) for n in ("valRMSE", "cats/top5_acc", "neg_mae", "glossary")]
    [True, False, False, None]
    """
    text = re.sub(r"(?<=[a-z]{2})(?=[A-Z])", "_", name.rpartition("/")[2]).lower()
    words = re.findall(r"[fr]\d\b|[a-z]+", text.replace("_", " "))
    is_lower = any(map(_LOWER.fullmatch, words))
    if is_lower == any(map(_HIGHER.fullmatch, words)):
        return None
    return is_lower != bool({"neg", "negative", "minus"} & {*words})


def loss_beside(metrics: Mapping[str, float], name: str) -> float | None:
    """Return a value that falls as the model improves, from the other metrics of an evaluation.

    >>> loss_beside({"merit": 3.0, "accuracy": 0.9}, "merit"), loss_beside({"merit": 3.0}, "merit")
    (-0.9, None)
    """
    for other in sorted(metrics, key=lambda each: each != "test_loss"):
        is_lower = is_lower_better_by_name(other)
        if other != name and is_lower is not None and math.isfinite(metrics[other]):
            return metrics[other] if is_lower else -metrics[other]
    return None


def falls_with_loss(course: Sequence[tuple[float, float | None]]) -> bool:
    """Return whether a metric falls as the loss does, given both at each evaluation.

    The changes are multiplied, so the large ones of early training outweigh later overfitting.
    Without a loss that changes, training is taken to improve the model, and most at its start.

    >>> falls_with_loss([(9.0, 2.0), (5.0, 1.0), (6.0, 1.1)]), falls_with_loss([(1, 2), (3, 1)])
    (True, False)
    """
    known = [(value, loss) for value, loss in course if loss is not None]
    if len({loss for _, loss in known}) < 2:
        known = [(value, 1 / number) for number, (value, _) in enumerate(course, start=1)]
    return sum((b[0] - a[0]) * (b[1] - a[1]) for a, b in pairwise(known)) > 0
