"""Determines which of five delivery stages, called stops, a publication reached on its way to one client.

There are two sources of evidence. The row in the matched output records which subscriptions matched at the time. The
connection point reports the state of recent notifications (`cluster/language/why.py`). A stage without evidence is
`unknown`.
"""

import base64
from typing import Final, Literal, NamedTuple

from actors.services.web.console.publications import Recipients, SeenPublication
from cluster.config.ngsi import SERVER_CLIENT_ID
from cluster.language.encoding import decode_normal
from cluster.language.inputs import atom_inputs
from cluster.language.why import progress_of
from cluster.messages.documents import Document, SubscriptionFacts, WhyAnswer

STOPS: Final = ("published", "matched", "queued", "delivered", "consumed")
_CAUSES: Final = {
    "disconnected": ", because the client is not connected",
    "not_reading": ", because the client does not read its socket",
    "waiting_for_credit": ", because the client has not consumed what it was sent before",
    "queued": "",
}


class Way(NamedTuple):
    stop: str  # the last known stage, one of STOPS; the publication has passed all earlier ones
    state: Literal["passed", "waiting", "ended", "unknown"]
    text: str

    def shown(self) -> Document:
        """Return the JSON for the console, with the state of each delivery stage from published to consumed."""
        place = STOPS.index(self.stop)
        later = "unknown" if self.state == "unknown" else "not reached"
        states = [*["passed"] * place, self.state, *[later] * (len(STOPS) - place - 1)]
        return {"stops": list(zip(STOPS, states, strict=True)), "state": self.state, "text": self.text}


def way_of(
    publication: SeenPublication, recipients: Recipients | None, client_id: str, why: WhyAnswer, client: Document | None
) -> Way:
    """Return how far a publication got towards one subscription of a client.

    Args:
        recipients: From the output row, or None if there is no row.
        why: The result of `Admin.why`.
        client: The client's entry in `Admin.clients`, or None if it is not listed.
    """
    traced = _by_trace(publication, why)
    if traced is not None:
        return traced
    subscription = subscription_in(why)
    if subscription is not None and why["matches"] and not publication.reaches(_filter_attributes(subscription)):
        if publication.publisher == SERVER_CLIENT_ID:
            return Way("matched", "ended", "It is a record of the NGSI server. No other client receives those.")
        return Way("matched", "ended", "It is the result of a condition. Only filters that name `condition` get those.")
    if recipients is None:
        return _by_verdict(publication, why)
    if subscription is not None and subscription["id"] in recipients.subscriptions:
        return _without_trace(subscription, client)
    return _by_row(publication, recipients, client_id, why)


def subscription_in(why: WhyAnswer) -> SubscriptionFacts | None:
    return why["subscriber"]["subscription"] if "subscriber" in why else None


def _filter_attributes(subscription: SubscriptionFacts) -> set[str]:
    form = decode_normal(base64.b64decode(subscription["normal_form"]))
    return {name for conjunction in form for name in atom_inputs(*conjunction)}


def _without_trace(subscription: SubscriptionFacts, client: Document | None) -> Way:
    """Infer the delivery status of a matched publication for which there is no delivery record."""
    if client is None or not client["durable"] or "rule" in subscription:
        return Way("queued", "unknown", "It matched. The connection point has no record of what became of it.")
    text = "It matched and has left the durable queue, which keeps no record of that."
    if client["dropped"]:
        return Way("delivered", "unknown", f"{text} It was consumed, or is among {client['dropped']:,} dropped.")
    return Way("delivered", "unknown", f"{text} No drop is counted for this session, so it was most likely consumed.")


def _by_trace(publication: SeenPublication, why: WhyAnswer) -> Way | None:
    """Return a publication's delivery status from the connection point's delivery record, or None if it has none."""
    if (subscriber := why.get("subscriber")) is None:
        return None
    trace, subscription = subscriber["notification"], subscriber["subscription"]
    if trace is None or (subscription is not None and subscription["number"] not in trace["numbers"]):
        return None
    if publication.accepted_us not in (0, trace["taken_us"]):
        return None  # a different publication: a restarted publisher reuses its sequence numbers
    match progress_of(subscriber, trace):
        case "consumed":
            return Way("consumed", "passed", "The client got it, and has reported it as consumed.")
        case "sent":
            return Way("consumed", "waiting", "It was sent to the client, which has not reported it as consumed yet.")
        case "dropped":
            return Way("queued", "ended", f"It was dropped from the client's queue by the policy {trace['reason']}.")
        case "skipped":
            return Way("queued", "ended", f"The subscription's rule skipped it: {trace['detail']}.")
        case "folded":
            return Way(
                "queued", "ended", f"The subscription's rule took it, and no result is recorded: {trace['detail']}."
            )
        case cause:
            return Way("delivered", "waiting", f"It waits in a queue of {subscriber['queued']:,}{_CAUSES[cause]}.")


def _by_row(publication: SeenPublication, recipients: Recipients, client_id: str, why: WhyAnswer) -> Way:
    """Return the delivery status of a publication that was not logged as a match for this subscription."""
    subscription = subscription_in(why)
    asked_us = 0 if subscription is None else subscription["asked_us"] or 0
    subscribed_later = asked_us > publication.accepted_us
    if client_id in recipients.clients:
        if subscription is None or subscribed_later or why["matches"]:
            text = "It matched for an earlier session or subscription of this client. The rest is not remembered."
            return Way("queued", "unknown", text)
        return Way("matched", "ended", "This filter does not hold for it. It matched another one of this client.")
    if (subscription is None or subscribed_later) and any(name.startswith("?") for name in recipients.clients):
        return Way("matched", "unknown", "It matched for a client whose id was not recorded, which may be this one.")
    if subscribed_later and why["matches"]:
        seconds = (asked_us - publication.accepted_us) / 1e6
        return Way("matched", "ended", f"It was published {seconds:,.3f} s before the client asked for this filter.")
    return Way("matched", "ended", _mismatch(why) or "The filter holds now, but was not in force at the time.")


def _by_verdict(publication: SeenPublication, why: WhyAnswer) -> Way:
    """Return the delivery status of a pasted publication, which has no row in the matched output."""
    verdict = why["delivery"] or {"code": "", "detail": ""}
    code, detail, mismatch = verdict["code"], verdict["detail"], _mismatch(why)
    if code == "rejected":
        return Way("published", "ended", f"The cluster refuses it: {detail}.")
    publisher = why.get("publisher", {})
    if "taken_us" not in publisher:
        if "published" in publisher and publication.sequence > (last := publisher["published"] or 0):
            return Way("published", "ended", f"It was not published: the publisher's last sequence is {last}.")
        otherwise = mismatch or "If it were published now, it would match."
        return Way("published", "unknown", f"There is no record that it was published. {otherwise}")
    if mismatch:
        return Way("matched", "ended", mismatch)
    if code == "before_subscription":
        return Way("matched", "ended", f"It came before the subscription: {detail}.")
    if code == "under_way":
        return Way("matched", "waiting", f"It is still in flight: {detail}.")
    return Way("matched", "unknown", "The filter holds for it, but no delivery is remembered.")


def _mismatch(why: WhyAnswer) -> str:
    if "subscriber" not in why:
        return "No client with this id is logged in."
    if why["subscriber"]["subscription"] is None:
        has_others = why["subscriber"]["subscriptions"]
        return "The client has no such subscription." if has_others else "The client has no subscription."
    if why["permission"] is not None and not why["permission"]["holds"]:
        return f"The client's user may receive only: {why['permission']['receives']}."
    return "" if why["matches"] else "The filter does not hold for it."
