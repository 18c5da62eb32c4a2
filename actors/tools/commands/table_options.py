"""Options that override the automatic detection of a CSV file's format."""

import functools
from collections.abc import Callable
from typing import Any, cast

import click

from actors.tools.commands.options import options
from cluster.readings import Readings, TableOptions

NAMED = {"tab": "\t", "\\t": "\t", "comma": ",", "semicolon": ";", "space": " ", "bar": "|"}


def _separator(ctx: click.Context, param: click.Parameter, value: str | None) -> str | None:
    if value is None:
        return None
    value = NAMED.get(value.lower(), value)
    if len(value) != 1 or value in '"\r\n':
        raise click.BadParameter(f"{value!r} is neither one character nor {', '.join(NAMED)}", ctx, param)
    return value


def table_options[Command: Callable[..., Any]](command: Command) -> Command:
    """Add the CSV format options, and pass them to the command as `table`."""

    @functools.wraps(command)
    def with_table(
        *args: Any,
        separator: str | None,
        decimal: str | None,
        names_in_line: int | None,
        text: tuple[str, ...],
        encoding: str | None,
        keep_totals: bool,
        **others: Any,
    ) -> Any:
        table = TableOptions(separator, decimal, names_in_line, text, encoding, keep_totals)
        return command(*args, table=table, **others)

    add_options = options(
        click.option("--separator", callback=_separator, metavar="CHAR", help="CSV: the field separator."),
        click.option("--decimal", type=click.Choice([".", ","]), help="CSV: the decimal separator."),
        click.option(
            "--names-in-line", type=click.IntRange(min=1), metavar="N", help="CSV: the number of the header line."
        ),
        click.option("--text", multiple=True, metavar="COLUMN", help="CSV: read this column as text. Repeatable."),
        click.option("--encoding", metavar="NAME", help="The file's encoding, such as cp1250. Default: UTF-8."),
        click.option("--keep-totals", is_flag=True, help="CSV: read rows such as a final Total as readings."),
    )
    return cast("Command", add_options(with_table))


def show_form(readings: Readings, prefix: str = "") -> None:
    read_as = getattr(readings, "read_as", "")
    if read_as:
        click.echo(f"{prefix}read as: {read_as}", err=True)
