"""Plans the noise of a private federation, and predicts whether the model can learn through it.

Clipping limits how far the data can move the model. The model is useless if the noise moves it
further than that, even if all updates point in the same direction. A simulation only warns of this,
because it shows the cost without spending a real guest's budget.
"""

from __future__ import annotations

import math

from coterie.config.job import Job
from coterie.errors import JobError
from coterie.federation.terms import sent_scores
from coterie.sync.privacy.accountant import Releases, budget_of, calibrate, noise_of

TRAINING_SHARE = 0.9  # of epsilon, if guests also send scores


def guest_releases(job: Job) -> Releases:
    """Return the planned releases of the server, with guest-level privacy."""
    assert job.privacy is not None
    assert job.federation is not None
    rate = job.federation.cohort_size / job.federation.num_guests
    count = math.ceil(job.until.get("rounds", 1))
    return Releases(noise_of(job.privacy, rate, count), rate, count)


def record_releases(job: Job, num_records: int) -> Releases:
    """Return the planned training steps of a guest, with record-level privacy."""
    assert job.privacy is not None
    assert job.federation is not None
    privacy = job.privacy
    if sent_scores(job):
        epsilon = TRAINING_SHARE * budget_of(privacy).epsilon
        privacy = privacy.model_copy(update={"epsilon": epsilon})
    rate = min(job.batch, num_records) / num_records
    count = job.federation.num_steps(num_records, job.batch) * math.ceil(job.until.get("rounds", 1))
    return Releases(noise_of(privacy, rate, count), rate, count)


def guest_noise_warning(job: Job, num_values: int) -> str:
    """Return a warning if guest-level privacy will probably ruin the model, or ""."""
    if job.privacy is None or job.federation is None or not job.privacy.protects_guests:
        return ""
    num = job.federation.num_guests
    ratio = _noise_norm(job, guest_releases(job), num_values) / num
    return (ratio > 1) * (
        f"The model will probably be poor: the noise that hides one of {num:,} guests is "
        f"{ratio:,.1f} times as large as all of their updates. Set `privacy.unit: record`. "
        f"Guest-level privacy needs more than {math.ceil(num * ratio):,} guests for this job."
    )


def check_guest_noise(job: Job, num_values: int) -> None:
    """Raise JobError if real guests would spend their privacy on a useless model."""
    if problem := guest_noise_warning(job, num_values):
        raise JobError(f"{problem} No budget has been spent. To measure the cost, use --simulate.")


def record_noise_warning(job: Job, num_values: int, num_records: int) -> str:
    """Return a warning if guests of this size have too few records for their privacy, or ""."""
    if job.privacy is None or job.federation is None or not job.privacy.protects_records:
        return ""
    norm = _noise_norm(job, record_releases(job, num_records), num_values)
    ratio = norm / (num_records * math.sqrt(job.federation.cohort_size))
    return (ratio > 1) * (
        f"The model may learn little: if each guest has {num_records:,} records, the noise is "
        f"{ratio:,.1f} times as large as all of their gradients. Use more records, a larger "
        "`batch`, a higher `privacy.epsilon`, or a model with fewer trained parameters."
    )


def _noise_norm(job: Job, planned: Releases, num_values: int) -> float:
    """Return the norm of a run's noise, over the most that one guest or record can contribute."""
    assert job.privacy is not None
    deviation = calibrate(budget_of(job.privacy), 1.0, 1)  # The budget may end the run early.
    if "rounds" in job.until:
        deviation = max(deviation, planned.noise / (planned.rate * math.sqrt(planned.count)))
    return deviation * math.sqrt(num_values)
