"""Differential privacy, its accounting, and secure aggregation."""

from __future__ import annotations

from coterie.sync.privacy.noise import Noise

__all__ = ["Noise"]
