"""`kittiwake busiest`: lists the subscriptions that match most often."""

import json
from typing import Any

import click

from actors.broker.monitoring.text_table import table
from actors.tools.commands.clients import _printable
from actors.tools.commands.options import cluster_option, json_option
from actors.tools.commands.scale import ask

FILTER_CHARACTERS = 80


@click.command(short_help="Show the subscriptions that match most often.")
@click.option("--top", default=20, show_default=True, type=click.IntRange(1, 50), help="Subscriptions to show.")
@json_option
@cluster_option
def busiest(top: int, config_path: str | None, as_json: bool) -> None:
    """Show the subscriptions that match most often, and therefore cost the most.

    The rates are estimated from a decaying sample at each matcher. A subscription with less than about 0.1 % of a
    matcher's matches is not listed.

    \b
    kittiwake busiest
    kittiwake busiest --top 5 --json
    """
    document = ask(config_path, lambda admin: admin.busiest(top))
    click.echo(json.dumps(document, indent=2) if as_json else describe(document))


def describe(document: dict[str, Any]) -> str:
    rows: list[tuple[str, ...]] = [("CLIENT", "SUBSCRIPTION", "MATCHER", "SHARE", "MATCHES/S", "FILTER")]
    for one in document["subscriptions"]:
        rows.append(
            (
                _printable(one["client_id"] or "(unknown)") + " (offline)" * (one.get("connected") is False),
                str(one["subscription"]),
                str(one["matcher"]),
                f"{one['share']:.1%}",
                f"{one['hits_per_s']:,.0f}",
                _filter(one),
            )
        )
    lines = [f"{document['hits_per_s']:,.0f} matches/s in all"]
    if len(rows) > 1:
        lines.append(table(rows))
    if document["missing"]:
        lines.append(f"nothing reported yet: {', '.join(document['missing'])}")
    return "\n".join(lines)


def _filter(row: dict[str, Any]) -> str:
    text = _printable(row.get("written") or row.get("filter", "-"))
    return text if len(text) <= FILTER_CHARACTERS else f"{text[: FILTER_CHARACTERS - 3]}..."
