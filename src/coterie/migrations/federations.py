"""Converts the terms that an edge guest of an earlier release has accepted and stored."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from coterie.migrations.jobs import migrate_job

# Up to 0.23, terms left out these keys unless they had other values.
FEDERATION_DEFAULTS = {"download": "fp32", "scored_by": "owner", "split": None}
SUPERVISED_DEFAULTS = {"blocks": None, "stages": None}


def migrate_terms_job(job: Mapping[str, Any]) -> dict[str, Any]:
    """Complete the job in stored terms, so that their digest equals that of the same terms now.

    >>> migrate_terms_job({"federation": {"download": "int8"}})
    {'federation': {'download': 'int8', 'scored_by': 'owner', 'split': None}}
    """
    migrated = migrate_job(job)
    if isinstance(federation := migrated.get("federation"), Mapping):
        migrated["federation"] = {**FEDERATION_DEFAULTS, **federation}
    if isinstance(task := migrated.get("task"), Mapping) and task.get("kind") == "supervised":
        migrated["task"] = {**SUPERVISED_DEFAULTS, **task}
    return migrated
