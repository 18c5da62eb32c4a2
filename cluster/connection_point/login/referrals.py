"""Refers new subscribers to partner clusters while this cluster is overloaded and cannot grow (bursting).

    client                      home                          partner
    Hello(referral)        ->
                           <-   Bye `partner`
    Hello(referrer=home)   ------------------------------->
                           <-------------------------------   Welcome, or Bye if no link from home feeds it
    Hello(served_by=url)   ->                                 a second, idle connection: the *ticket*

The open tickets are the meter: they count the subscribers at each partner without any access to the partner. A client
that the partner has turned away logs in at home again, and lists that partner as declined.

Only clients that neither publish nor define conditions are referred, because they would do so at the partner.
"""

from collections import Counter, deque
from collections.abc import Collection

from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.counters import decrement
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.records import Connection, Refusal
from cluster.messages import ReferralQuotas, Referred
from cluster.users.template import NONE
from cluster.wire.frames import Bye, Hello
from cluster.wire.origin import link_id

PENDING_MS = 5000
"""How long a referred client counts against the quota before it has opened its ticket."""
DECLINED_MAX = 2
"""A client that this many partners have turned away is served at home, so that it connects in time."""


class Referrals:
    """Decides at login whether a client goes to a partner, and counts those that did."""

    def __init__(self, clock: Clock, membership: Membership) -> None:
        self._clock = clock
        self._membership = membership
        self.announcers: Collection[str] = ()
        """The client ids of all the cluster's announced sources, which include its connected links."""
        self._link = ""
        """The client id of the link that was found last, which saves a search."""
        self._quotas: dict[str, int] = {}  # how many clients may be at each partner, by URL
        self._until_ms = 0  # when the quotas expire
        self._tickets: dict[int, str] = {}
        """The partner URL of each open ticket, by connection number."""
        self._served: Counter[str] = Counter()  # the number of open tickets, by partner URL
        self._pending: dict[str, deque[int]] = {}
        """For each partner, when the referrals without a ticket stop counting."""

    def set_quotas(self, message: ReferralQuotas) -> Referred:
        """Apply the coordinator's quotas, and return the current counts."""
        now_ms = self._clock.now_ms
        self._quotas, self._until_ms = message.quotas, now_ms + message.valid_ms
        self._pending = {url: deque(end for end in self._pending.get(url, ()) if end > now_ms) for url in self._quotas}
        served = {url: self._served[url] for url in self._quotas}
        return Referred(served, {url: len(ends) for url, ends in self._pending.items()})

    def check(self, connection: Connection, hello: Hello) -> None:
        """Inspect an authenticated login. Raises Refusal if the client must go to another cluster."""
        referral = hello.referral
        if referral is None or hello.durable:
            return
        if referral.referrer:
            if not self._is_fed_by(referral.referrer):
                raise Refusal("partner", f"no link from {referral.referrer!r} feeds this cluster")
        elif referral.served_by:
            self._tickets[connection.number] = referral.served_by
            self._served[referral.served_by] += 1
            self._end_pending_referral(referral.served_by)
        elif referral.subscribes_only or connection.permission.publishes == connection.permission.defines == NONE:
            self._refer(referral.declined)

    def _is_fed_by(self, cluster: str) -> bool:
        suffix = link_id(cluster)
        if not (self._link.endswith(suffix) and self._link in self.announcers):
            self._link = next((one for one in self.announcers if one.endswith(suffix)), "")
        return bool(self._link)

    def _refer(self, declined: list[str]) -> None:
        if declined:
            self._end_pending_referral(declined[-1])
        if self._clock.now_ms >= self._until_ms or len(declined) >= DECLINED_MAX:
            return
        for url, quota in self._quotas.items():
            if url not in declined and self._served[url] + len(self._pending[url]) < quota:
                self._pending[url].append(self._clock.now_ms + PENDING_MS)
                refusal = Refusal("partner", "this cluster is overloaded")
                refusal.bye = Bye("partner", refusal.bye.reason, url, self._membership.cluster)
                raise refusal

    def _end_pending_referral(self, url: str) -> None:
        if pending := self._pending.get(url):
            pending.popleft()

    def left(self, connection: Connection) -> None:
        """Stop counting a closed connection, if it was a ticket."""
        if (url := self._tickets.pop(connection.number, None)) is not None:
            decrement(self._served, url)
