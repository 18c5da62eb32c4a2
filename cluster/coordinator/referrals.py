"""Divides the capacity that the autoscaler borrows from partner clusters among the connection points.

A *referral* sends a subscriber to a partner. A quota is what a connection point uses, plus an even share of the rest.
"""

from collections import Counter
from typing import Any

import msgspec

from cluster.coordinator.shared import SharedState
from cluster.messages import Peer, ReferralQuotas, Referred, Send

_NONE = Referred({}, {})


class BurstRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The arguments of the `burst` operator request."""

    limits: dict[str, int]
    """The maximum number of subscribers by partner URL, in order of preference. 0 stops further referrals."""
    valid_ms: int


class ReferralDistribution:
    """Sends each connection point its quotas, and adds up the subscribers that partners serve."""

    def __init__(self, shared: SharedState) -> None:
        self._shared = shared
        self._reports: dict[Peer, Referred] = {}
        self._round = 0

    def reported(self, peer: Peer, message: Referred) -> None:
        self._reports[peer] = message

    def answer(self, arguments: bytes) -> dict[str, Any]:
        """Serve the `burst` request, and return the subscribers at each partner. Raises msgspec.DecodeError."""
        request = msgspec.json.decode(arguments, type=BurstRequest)
        shared = self._shared
        reports = self._reports = {peer: self._reports.get(peer, _NONE) for peer in shared.serving_connection_points()}
        used = {peer: Counter(one.served) + Counter(one.pending) for peer, one in reports.items()}
        free = {url: limit - sum(one[url] for one in used.values()) for url, limit in request.limits.items()}
        self._round += 1  # rotates the remainder of the division
        for index, (peer, used_here) in enumerate(used.items()):
            turn = (index + self._round) % len(used)  # over all turns, the shares below add up to exactly `spare`
            quotas = {
                url: used_here[url] + (spare + turn) // len(used) if spare > 0 else 0 for url, spare in free.items()
            }
            shared.out.append(Send(peer, ReferralQuotas(quotas, request.valid_ms)))
        return {"served": {url: sum(one.served.get(url, 0) for one in reports.values()) for url in request.limits}}
