"""The state of an uplink, for programs and as lines for people."""

import msgspec

from cluster.helpers.quantities import duration_text, size_text
from cluster.wire.results import SCOPE_ATTRIBUTE

INTEREST_SHOWN = 100
"""The characters of the interest filter that the status lines show."""
TAKEN, SENT, UNWANTED, REFUSED, NOT_RETAINED = "taken", "sent", "unwanted", "refused", "not_retained"
SUMMARISED, SUMMARIES = "summarised", "summaries"
WITHHELD, DROPPED = "withheld:", "dropped:"
"""The outcomes that are counted. The last two are followed by the privacy rule or the reason."""
EXPLANATIONS = {
    "readings": "`readings` does not include it",
    "batch": "`readings` does not include every reading of its payload, which is not split",
    "results": "it is a result of Spark, or of a condition that `results` does not release",
    "derived": "it is the result of a condition that has used a hidden value under another name",
    "redefined": "it is the result of an earlier definition of a condition, which may reveal what the rules hide",
    "never": "`never` is true for it",
    "unknown": "`never` is unknown for it, because an attribute is missing or has another type",
    "skipped": "`never` cannot be tested, because a part of its payload is malformed or beyond the limits",
    "copy": "another cluster's payload rules may have copied a hidden boolean or small number in it; "
    "give a link `--payload-rules`, or hide the value at the first gateway",
    "coarsen": "an attribute of `coarsen` is not a number, a whole place or a time",
    "payload": "its payload gives no attributes, so the rules cannot check it; `raw` can release it",
    "internal": "it is the state of the NGSI server, which never leaves",
    "withdrawal": "it withdraws a retained reading, which is applied upstream only if that reading has left",
}
"""Why a reading stays on the site, by the label of its counter."""
UNDECIDED = ("batch", "derived", "unknown", "skipped", "copy", "coarsen", "payload")
"""The labels that the status explains, because the owner may not have meant these readings to stay."""


class UplinkStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot of one uplink. The counts are totals since the outbox was created."""

    connected: bool
    cut_s: float
    """How long the destination has been unreachable, not counting time without power."""
    trouble: str
    """Why the destination is unreachable, or ""."""
    source_connected: bool
    problems: list[str]
    """What else stops or limits the forwarding."""
    interest: str | None
    """The filter for what is wanted upstream, as last heard, or None for nothing."""
    interest_is_current: bool
    interest_note: str = ""
    """Which subscribers the uplink waits for, or why upstream reports less about its interest than it could."""
    waiting: int  # the readings in the outbox that have no sequence number yet
    waiting_bytes: int
    limit_bytes: int
    oldest_s: float
    """How long the oldest reading has waited."""
    full_in_s: float | None
    """When the outbox will be full if the outage goes on, or None if there is no outage."""
    numbered: int  # those that have one, and are not acknowledged yet
    taken: int  # stored in the outbox
    sent: int  # accepted by the destination
    unwanted: int  # discarded, because nobody upstream wanted them
    withheld: dict[str, int]
    """The readings that the privacy rules kept on the site, by rule."""
    dropped: dict[str, int]
    """The readings that were lost, by reason."""
    refused: int  # refused by the destination, and kept for a retry
    not_retained: int  # failures to retain or withdraw a reading upstream
    last_loss: str
    """A description of the latest drop or refusal, or ""."""
    last_loss_s: float | None
    """How long ago that happened."""
    clock_ahead_s: float | None
    """How far this machine's clock is ahead of the destination's, or None if it is not known or does not matter."""
    stalled_s: float = 0.0
    """How long readings have waited without any of them leaving, also during an outage. Planned waits do not count."""
    damaged: list[str] = []
    """The damaged files that were moved aside within the last day, and are still in the data directory."""
    placed_reports: int = 0
    summarised: int = 0
    """The readings that went into summaries instead of being sent."""
    summaries: int = 0
    """The closed summaries. Like a reading, each then counts as sent, dropped or refused."""
    open_summaries: int = 0
    summary_note: str = ""
    """Why the latest reading for a placed report was sent instead of summarised, or ""."""


def status_lines(status: UplinkStatus) -> list[str]:
    """Describe an uplink in a few labelled lines."""
    interest = {None: "nothing", "true": "everything"}.get(status.interest) or _shortened(status.interest or "")
    if status.interest_note:
        interest = f"{interest} ({status.interest_note})"
    outbox = f"{status.waiting:,} readings, {size_text(status.waiting_bytes)} of {size_text(status.limit_bytes)}"
    if status.waiting:
        outbox += f", the oldest for {duration_text(status.oldest_s)}"
    if status.full_in_s:
        outbox += f", full in {duration_text(status.full_in_s)} at this rate"
    totals = (
        f"taken {status.taken:,}   sent {status.sent:,}   unwanted {status.unwanted:,}   "
        f"withheld {_by_kind(status.withheld)}   dropped {_by_kind(status.dropped)}   refused {status.refused:,}"
    )
    rows = [
        ("uplink", "connected" if status.connected else f"cut for {duration_text(status.cut_s)} ({status.trouble})"),
        ("interest", f"{interest}" if status.interest_is_current else f"not known now; last heard: {interest}"),
        ("outbox", f"{outbox}; {status.numbered:,} unacknowledged"),
        ("totals", totals),
    ]
    if status.placed_reports or status.summarised:
        rows.append(("reports", _savings(status)))
    rows += [("withheld", f"{one}: {EXPLANATIONS[one]}") for one in UNDECIDED if status.withheld.get(one)]
    if ahead_s := status.clock_ahead_s:
        side = "ahead" if ahead_s > 0 else "behind"
        rows.append(("clock", f"{duration_text(abs(ahead_s))} {side}; the times of readings are corrected"))
    if status.last_loss_s is not None:
        rows.append(("last loss", f"{duration_text(status.last_loss_s)} ago: {status.last_loss}"))
    rows += [("problem", problem) for problem in status.problems]
    return [f"{label:<10} {text}" for label, text in rows]


def _savings(status: UplinkStatus) -> str:
    summaries = status.summaries + status.open_summaries
    readings = status.summarised + max(status.sent - status.summaries, 0)
    return (
        f"{status.placed_reports} placed here; {status.summarised:,} readings in {summaries:,} summaries "
        f"({status.open_summaries:,} open), {(status.summarised - summaries) / max(readings, 1):.0%} saved"
    ) + (status.summary_note and f"; {status.summary_note}")


def _shortened(filter: str) -> str:
    """Return a filter for one line, without the test that upstream adds to the filters of its conditions."""
    plain = filter.replace(f"missing {SCOPE_ATTRIBUTE} and ", "").replace(f" and missing {SCOPE_ATTRIBUTE}", "")
    return plain if len(plain) <= INTEREST_SHOWN else f"{plain[:INTEREST_SHOWN]}... (--json has the whole filter)"


def _by_kind(counts: dict[str, int]) -> str:
    parts = ", ".join(f"{kind} {count:,}" for kind, count in sorted(counts.items()))
    return f"{sum(counts.values()):,} ({parts})" if counts else "0"
