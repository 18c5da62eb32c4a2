"""`kittiwake sources`: lists the announced sources, or the parts of an area that no source covers.

A *card* is a source's entry in the cluster's list: its publisher, its announcement and its details.
"""

import contextlib

import click
import msgspec

from actors.tools.commands.connecting import connected
from actors.tools.commands.failures import CommandFailure, Interrupted, show_filter_error
from actors.tools.commands.filter_argument import expand_area_files
from actors.tools.commands.options import ClientOptions, client_options, json_option
from actors.tools.commands.running import run
from cluster.errors import FilterError
from cluster.helpers.quantities import plural
from cluster.interest.cards import SourceCard
from cluster.interest.gaps import LEVELS_MAX, Box, find_gaps, region_of
from cluster.language import parse


def _read_area(ctx: click.Context, parameter: click.Parameter, text: str | None) -> Box | None:
    if text is None:
        return None
    try:
        area = Box(*map(float, text.strip().removeprefix("box").strip("()[] ").replace(",", " ").split()))
    except TypeError, ValueError:
        raise click.BadParameter(f"{text!r} is not SOUTH,WEST,NORTH,EAST, such as 40.35,-3.8,40.5,-3.6") from None
    if not (-90 <= area.south < area.north <= 90 and -180 <= area.west < area.east <= 180):
        raise click.BadParameter("expected -90 <= SOUTH < NORTH <= 90 and -180 <= WEST < EAST <= 180")
    return area


@click.command(short_help="List announced sources, or gaps in their coverage.")
@click.argument("filter", metavar="[FILTER]", default="true", callback=expand_area_files)
@client_options
@click.option("--follow", is_flag=True, help="Keep running, and print each source that is added, changed or removed.")
@click.option(
    "--gaps",
    "area",
    metavar="AREA",
    callback=_read_area,
    help="List the parts of the box SOUTH,WEST,NORTH,EAST without a source. With --json, print them as GeoJSON.",
)
@click.option(
    "--levels",
    type=click.IntRange(1, LEVELS_MAX),
    default=4,
    show_default=True,
    metavar="N",
    help="The levels of the quadtree for --gaps. Four levels divide AREA into at most 8 by 8 quadrants.",
)
@click.option(
    "--position",
    nargs=2,
    default=("lat", "lon"),
    metavar="LAT LON",
    help="The position's attributes. Default: lat lon.",
)
@json_option
def sources(
    filter: str,
    client: ClientOptions,
    follow: bool,
    area: Box | None,
    levels: int,
    position: tuple[str, str],
    as_json: bool,
) -> None:
    """List the sources whose announcement and details can match FILTER.

    A source is a sensor, gateway or link that has announced what it publishes. A client that only publishes is not
    listed. A user sees the sources from which it may receive everything.

    \b
    kittiwake sources
    kittiwake sources 'exists no2 and near(lat, lon, 40.42, -3.70, 1000)'
    kittiwake sources 'battery < 20' --follow
    kittiwake sources 'exists no2' --gaps 40.35,-3.8,40.5,-3.6
    """
    if follow and area is not None:
        raise click.UsageError("--follow and --gaps cannot be combined")
    try:
        parse(filter)
    except FilterError as error:
        raise CommandFailure(show_filter_error(filter, error)) from error
    if follow:
        with contextlib.suppress(Interrupted):
            run(lambda _: _follow(client, filter, as_json))
        return
    cards = run(lambda _: _list(client, filter))
    if area is not None:
        _show_gaps(area, [region_of(card, *position) for card in cards], levels, as_json)
    elif as_json:
        click.echo(msgspec.json.encode(list(map(_document, cards))))
    else:
        width = max((len(card.publisher) for card in cards), default=0)
        for card in cards:
            click.echo(_line(card, width))
        click.echo(plural(len(cards), "source"), err=True)


async def _list(options: ClientOptions, filter: str) -> list[SourceCard]:
    async with connected(options) as client:
        return await client.sources(filter).list()


async def _follow(options: ClientOptions, filter: str, as_json: bool) -> None:
    async with connected(options) as client:
        async for what, card in client.sources(filter):
            click.echo(msgspec.json.encode({"what": what, **_document(card)}) if as_json else f"{what:8} {_line(card)}")


def _document(card: SourceCard) -> dict[str, object]:
    return {name: getattr(card, name) for name in ("publisher", "number", "announcement", "fixed", "details")}


def _line(card: SourceCard, width: int = 0) -> str:
    details = f"  {msgspec.json.encode(card.details).decode()}" if card.details else ""
    line = f"{card.publisher:{width}}  {card.announcement}{details}"
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in line)


def _show_gaps(area: Box, regions: list[Box | None], levels: int, as_json: bool) -> None:
    gaps = find_gaps(area, filter(None, regions), levels)
    if as_json:
        rings = [[(w, s), (e, s), (e, n), (w, n), (w, s)] for s, w, n, e in gaps]
        click.echo(msgspec.json.encode({"type": "MultiPolygon", "coordinates": [[ring] for ring in rings]}))
    else:
        for gap in gaps:
            click.echo(",".join(f"{degrees:.9g}" for degrees in gap))
    share = sum(gap.size for gap in gaps) / area.size
    unplaced = f", of which {regions.count(None):,} without a position" if None in regions else ""
    summary = f"{plural(len(gaps), 'gap')}, {100 * share:.3g} % of the area"
    click.echo(f"{summary}; {plural(len(regions), 'source')}{unplaced}", err=True)
