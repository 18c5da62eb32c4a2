"""Reads the files of `within(lat, lon, @FILE)` and `in_zone(lat, lon, @FILE)` in a command's filter."""

from functools import partial

import click

from cluster.errors import FilterError


def show_remark(line: str) -> None:
    click.echo(line, err=True)


def expand_area_files(
    ctx: click.Context, parameter: click.Parameter, value: str | tuple[str, ...] | None, *, takes_zones: bool = False
) -> object:
    """Read the `@FILE` areas of a click parameter that holds one filter or several."""

    def expanded(text: str) -> str:
        if "@" not in text:
            return text
        from cluster.areas.files import with_area_files  # slow to import

        return with_area_files(text, remark=show_remark, takes_zones=takes_zones)

    try:
        return tuple(map(expanded, value)) if isinstance(value, tuple) else value and expanded(value)
    except FilterError as error:
        raise click.BadParameter(error.reason) from error


expand_zone_files = partial(expand_area_files, takes_zones=True)
"""The same for the text of a condition, which may have `in_zone`."""
