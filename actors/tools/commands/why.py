"""`kittiwake why`: explains whether a subscription matches a publication, and whether it was delivered."""

import json
import re
from typing import IO

import click
import msgspec

from actors.tools.commands.context import context_option, filter_in_context
from actors.tools.commands.failures import show_filter_error
from actors.tools.commands.options import cluster_option, json_option
from actors.tools.commands.scale import ask
from cluster.client.core.attributes import AttributePacker, Limits
from cluster.errors import FilterError, KittiwakeError, RejectedError
from cluster.language import Explanation
from cluster.language.context import Context
from cluster.messages.documents import DeliveryStatus, Document, SubscriberFacts, SubscriptionFacts, WhyAnswer
from cluster.readings.envelope import GivenPublication, read_publication
from cluster.rules.subscription import read_subscription

LINES = 200
"""Maximum number of explanation lines printed. A large filter can expand to thousands of predicates."""


class NoAnswer(click.ClickException):
    """An error that prevents an answer. Exits with 2, because 1 means that the subscription does not match."""

    exit_code = 2


@click.command(short_help="Explain whether a subscription matches a reading.")
@click.argument("subscription")
@click.argument("publication", type=click.File("rb"), metavar="PUBLICATION.json")
@click.option("--publisher", metavar="ID", help="The publisher's client id, to look up the delivery status.")
@click.option("--sequence", type=click.IntRange(min=1), metavar="N", help="The publication's sequence number.")
@context_option
@cluster_option
@json_option
@click.pass_context
def why(
    ctx: click.Context,
    subscription: str,
    publication: IO[bytes],
    publisher: str | None,
    sequence: int | None,
    config_path: str | None,
    as_json: bool,
    context: Context,
) -> None:
    """Explain, predicate by predicate, whether SUBSCRIPTION matches the reading in PUBLICATION.json (- for stdin).

    SUBSCRIPTION is either a filter, which needs no cluster, or an open subscription: CLIENT_ID/NUMBER (the client's own
    subscription number) or the cluster's subscription id. For an open subscription, the cluster reports the active
    filter and, given --publisher and --sequence, the delivery status. A line from `kittiwake sub --envelope` already
    includes both values.

    Exit code 0 if it matches, 1 if not, and 2 if the cluster, the subscription or the file is unavailable.

    \b
    echo '{"no2": 38.0}' | kittiwake why 'no2 > 40 and exists lat' -
    kittiwake why lab/0 reading.json
    kittiwake why lab/0 reading.json --publisher roof --sequence 17
    """
    try:
        read = read_publication(publication)
        read.publisher = read.publisher if publisher is None else publisher
        read.sequence = read.sequence if sequence is None else sequence
        if bool(read.publisher) != bool(read.sequence):
            raise NoAnswer("a publisher and its sequence name a publication together; one of them is missing")
        document = _answer(subscription, read, config_path, context)
    except FilterError as error:
        raise NoAnswer(show_filter_error(subscription, error)) from error
    except KittiwakeError as error:
        raise NoAnswer(str(error)) from error
    click.echo(json.dumps(document, indent=2) if as_json else describe(document))
    matches = document["matches"]
    ctx.exit(2 if matches is None else 0 if matches else 1)


def _answer(subscription: str, publication: GivenPublication, config_path: str | None, context: Context) -> WhyAnswer:
    from actors.tools.commands.choosing import chosen_config

    limits = chosen_config(config_path, surely=False).client_limits
    named = re.fullmatch(r"(.+)/([0-9]{1,7})", subscription, re.DOTALL)  # CLIENT_ID/NUMBER
    by_id = re.fullmatch(r"[0-9]{1,19}", subscription)
    if context and (named or by_id):
        raise NoAnswer("--context is for the text of a filter; an open subscription has the context of its client")
    text, rule = (subscription, None) if named or by_id else read_subscription(subscription)
    filter = None if named or by_id else filter_in_context(text, context)
    packer = AttributePacker(Limits(attributes=limits.attributes, string_bytes=limits.string_bytes))
    given = publication.with_flat_lists(limits.attributes, limits.string_bytes)
    try:
        attributes = msgspec.msgpack.decode(packer.pack(given))
    except RejectedError as error:
        # A matcher would reject the reading for the same reason.
        rejected: DeliveryStatus = {"code": "rejected", "detail": error.reason}
        return {"matches": False, "filter": subscription, "explanation": None, "delivery": rejected}
    if filter is not None:
        explanation = filter.explain(attributes)
        answer: WhyAnswer = {
            "matches": explanation.value is True,
            "filter": filter.text,
            "explanation": explanation.to_json(),
            "delivery": None,
        }
        return answer if rule is None else answer | {"rule": rule.text}
    who: Document = {"client_id": named[1], "number": int(named[2])} if named else {"subscription": int(subscription)}
    return ask(
        config_path,
        lambda admin: admin.why(attributes, **who, publisher=publication.publisher, sequence=publication.sequence),
    )


def describe(document: WhyAnswer) -> str:
    lines = []
    if document["matches"] is not None:
        lines.append(f"matches:  {'yes' if document['matches'] else 'no'}")
    if "rule" in document:
        lines.append(f"rule:     {document['rule']} (its output depends on earlier readings: ask for CLIENT_ID/NUMBER)")
    delivery = document["delivery"]
    if delivery is not None:
        lines.append(f"delivery: {delivery['code']}: {delivery['detail']}")
    subscriber = document.get("subscriber")
    if subscriber is not None and subscriber["subscription"] is not None:
        lines += _describe_subscriber(subscriber, subscriber["subscription"])
    permission = document.get("permission")
    if permission is not None:
        holds = "which lets it through" if permission["holds"] else "which keeps it back"
        lines.append(f"permission: its user receives only {permission['receives']}, {holds}")
    if document["explanation"] is not None:
        lines.append(f"filter:   {document['filter']}")
        shown = str(Explanation.from_json(document["explanation"])).splitlines()
        lines += shown[:LINES]
        if len(shown) > LINES:
            lines.append(f"... {len(shown) - LINES:,} more lines; --json has all of it")
    return "\n".join(lines)


def _describe_subscriber(subscriber: SubscriberFacts, subscription: SubscriptionFacts) -> list[str]:
    state = [
        f"{subscriber['queued']:,} queued",
        f"{subscriber['sent'] - subscriber['consumed']:,} of {subscriber['sent']:,} sent not consumed",
    ]
    if not subscriber["credit"]:
        state.append("no credit left")
    if not subscriber["connected"]:
        state.append("not connected")
    elif not subscriber["reads"]:
        state.append("does not read its socket")
    if subscriber["held_runs"]:
        state.append(f"holds up publishers in {subscriber['held_runs']:,} places")
    lines = [
        f"client:   {subscriber['client_id']}, {', '.join(state)}",
        f"subscription: {subscription['number']} (id {subscription['id']}), "
        f"policy {subscription['policy'] or 'unknown'}, "
        f"{'' if subscription.get('wakes', True) else 'wakes no sources, '}"
        f"{'in force' if subscription['confirmed'] else 'not in force yet'}",
    ]
    if "rule" in subscription:
        lines.append(f"rule:     {subscription['rule']}")
    if "context" in subscription:
        values = [
            f"${name} has no value" if value is None else f"${name} = {json.dumps(value)}"
            for name, value in subscription["context"].items()
        ]
        lines.append(f"context:  {', '.join(values)}")
    drops = [f"{count:,} by {reason}" for reason, count in subscription["dropped_lately"].items()]
    if drops:
        lines.append(f"dropped recently: {', '.join(drops)}")
    return lines
