"""Secure aggregation: a server learns the sum of its clients' vectors, and no single one.

Bonawitz et al. 2017, Practical Secure Aggregation for Privacy-Preserving Machine Learning, in the
variant for a server that is curious but follows the protocol. Experimental: the primitives are
reviewed libraries, their composition here is not reviewed. Needs the extra `privacy`.
"""

from __future__ import annotations

from coterie.sync.privacy.secure_sum.client import SumClient
from coterie.sync.privacy.secure_sum.server import RoundAbandoned, SumServer
from coterie.sync.privacy.secure_sum.wire import PHASES, ProtocolError, threshold

__all__ = ["PHASES", "ProtocolError", "RoundAbandoned", "SumClient", "SumServer", "threshold"]
