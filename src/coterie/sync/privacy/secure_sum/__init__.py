"""Secure aggregation, in which a server learns the sum of its clients' vectors but no single one.

This follows Bonawitz et al. 2017, Practical Secure Aggregation for Privacy-Preserving Machine
Learning, for an honest-but-curious server. It is experimental: the primitives come from reviewed
libraries, but their composition here has not been reviewed. It needs the extra `privacy`.
"""

from __future__ import annotations

from coterie.sync.privacy.secure_sum.client import SumClient
from coterie.sync.privacy.secure_sum.server import RoundAbandoned, SumServer
from coterie.sync.privacy.secure_sum.wire import PHASES, ProtocolError, threshold

__all__ = ["PHASES", "ProtocolError", "RoundAbandoned", "SumClient", "SumServer", "threshold"]
