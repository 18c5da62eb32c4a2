"""Checks that what moves between connection points fits the limits of those that take it.

Scaling, drains, the autoscaler and rebalancing all ask here. The answer is an estimate from the latest heartbeats, so a
connection point keeps whatever arrives all the same. The check prevents the refusals and drops that would follow.

No other limit depends on the number of slices in this way. Subscriptions and sources are limited per client or per
cluster, rates and `flow.publish_pool_bytes` only slow publishers down, and the other layers have no budgets that move.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from math import ceil
from typing import NamedTuple

import msgspec

from cluster.config import Config
from cluster.config.changes import with_changes
from cluster.coordinator.shared import SharedState
from cluster.health.verdict import NEAR_PERCENT, OPEN_FILES, QUOTA_LIMIT_GAUGE, QUOTA_USED_GAUGE
from cluster.messages import CONNECTION_POINT

QUEUES, RULES, RETAINED, CLIENTS, QUOTAS = "queues", "rules", "retained", "clients", "quotas"


class _Budget(NamedTuple):
    kind: str  # one of the five constants above
    gauge: str  # the heartbeat gauge that reports the use
    what: str  # the unit, as worded in a refusal
    setting: str
    limit: int
    limit_gauge: str = ""
    """The gauge of a connection point's own limit, which replaces `limit` where it is reported."""


class Budgets:
    def __init__(self, shared: SharedState, config: Config) -> None:
        self._shared = shared
        self._started = self._config = config
        self._changes = b""  # the reloaded settings that `_config` includes

    def refusal(
        self,
        donors: Mapping[int, float],
        takers: Collection[int],
        *,
        skip: Collection[str] = (),
        fill: float = 1.0,
        spreads: bool = False,
    ) -> str:
        """Return why a move does not fit and which limit to raise, or "" if it fits.

        Args:
            donors: By slot, the fraction of its clients that a connection point gives away. With 1, it leaves.
                With 0, only its rule state is checked, which is assumed to move whole unless `spreads` is set.
            takers: The slots that share them. One that has not started yet is empty.
            skip: The kinds of budget to ignore, such as RULES if no session with a rule will move.
            fill: The fraction of each limit that may be used.
            spreads: Assume that rule state spreads evenly too.
        """
        records = self._shared.records
        known = {peer.slot: record.counters for peer, record in records.items() if peer.layer == CONNECTION_POINT}
        counters = {slot: known.get(slot, {}) for slot in (*donors, *takers)}
        for kind, gauge, what, setting, default, limit_gauge in self._budgets([counters[slot] for slot in donors]):
            used = {slot: gauges.get(gauge, 0) for slot, gauges in counters.items()}
            usable = 1 if kind == QUOTAS else fill  # a user may well use all of a small quota
            limits = {slot: max(int(usable * gauges.get(limit_gauge, default)), 1) for slot, gauges in counters.items()}
            receivers = takers
            if kind == RETAINED:  # only a leaver hands them over, and all to the lowest slot
                arriving, receivers = sum(used[slot] for slot in donors if donors[slot] >= 1), [min(takers)]
            elif kind == RULES and not spreads:  # a few sessions hold most state, so one taker may get all of it
                arriving = sum(used[slot] for slot in donors)
            else:
                arriving = ceil(sum(used[slot] * share for slot, share in donors.items()) / len(takers))
            # A connection point that is over a limit can still be replaced or relieved, because that is no worse.
            allowed_fill = max([1, *(used[slot] / limits[slot] for slot in donors)])
            if not arriving or kind in skip:
                continue
            for slot in receivers:
                if (needed := used[slot] + arriving) / limits[slot] > allowed_fill:
                    space = f"{limits[slot]:,}" + (f" at {fill:.0%} of its limit" if usable < 1 else "")
                    problem = f"connection_point {slot} would hold about {needed:,} {what}"
                    return f"{problem}, but has space for {space}; raise {setting}"
        return ""

    def floor(self, slots: Sequence[int]) -> tuple[int, str]:
        """Return the smallest number of connection points at which no limit is nearly reached, and the reason.

        The last of `slots` leaves first.
        """
        for size in range(len(slots) - 1, 0, -1):
            if reason := self.refusal(dict.fromkeys(slots[size:], 1), slots[:size], fill=NEAR_PERCENT / 100):
                return size + 1, f"with {size}, {reason}"
        return 1, ""

    def _budgets(self, donors: list[dict[str, int]]) -> Iterator[_Budget]:
        if (reload := self._shared.stored.reload) and reload.changes != self._changes:
            self._changes = reload.changes
            self._config = with_changes(self._started, msgspec.json.decode(reload.changes))
        durable, folding, valid = self._config.durable, self._config.folding, self._config.valid
        connections, (sessions, setting) = self._config.client_limits.connections, durable.session_limit
        yield _Budget(QUEUES, "durable_bytes", "bytes of queues", "durable.total_bytes", durable.total_bytes)
        yield _Budget(CLIENTS, "durable_sessions", "durable sessions", setting, sessions)
        yield _Budget(CLIENTS, "connections", "connections", "client_limits.connections", connections)
        yield _Budget(CLIENTS, "connections", "connections", OPEN_FILES, connections, "connections_possible")
        yield _Budget(RULES, "fold_bytes", "bytes of rule state", "folding.bytes", folding.exact_bytes)
        yield _Budget(RULES, "fold_rows", "keys of rules", "folding.client_keys", folding.total_keys)
        yield _Budget(RETAINED, "valid_publications", "retained messages", "valid.publications", valid.publications)
        yield _Budget(RETAINED, "valid_bytes", "bytes of retained messages", "valid.bytes", valid.bytes)
        quotas = {key: limit for one in donors for key, limit in one.items() if key.startswith(QUOTA_LIMIT_GAUGE)}
        for key, limit in quotas.items():
            _, setting, subject = key.split(":", 2)
            kind = RETAINED if "valid" in setting else QUOTAS
            what = f"{setting.partition('.')[2].replace('_', ' ')} of {subject}"
            yield _Budget(kind, f"{QUOTA_USED_GAUGE}{setting}:{subject}", what, setting, limit)
