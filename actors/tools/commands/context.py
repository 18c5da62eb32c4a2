"""The options `--context` and `--context-from`, which give values to the `$name` variables in a filter."""

from typing import IO, TYPE_CHECKING, Any

import click
import msgspec

from cluster.errors import ConnectionLostError, FilterError
from cluster.helpers.text_files import EncodingError, decode_line
from cluster.language import DEFAULT_LIMITS, Filter, FilterLimits, parse
from cluster.language.context import Context, bound, changed_context, names_in, widest
from cluster.language.text import template_of_text

if TYPE_CHECKING:
    from cluster.client import Client


def _read_context(ctx: click.Context, parameter: click.Parameter, pairs: tuple[str, ...]) -> Context:
    values: dict[str, object] = {}
    for pair in pairs:
        name, equals, text = pair.partition("=")
        if not equals:
            raise click.BadParameter(f"{pair!r} is not NAME=VALUE, such as limit=40")
        try:
            values[name] = msgspec.json.decode(text)
        except msgspec.DecodeError, RecursionError, UnicodeError:
            values[name] = text
    try:
        return changed_context({}, values)
    except FilterError as error:
        raise click.BadParameter(str(error)) from error


context_option = click.option(
    "--context",
    metavar="NAME=VALUE",
    multiple=True,
    callback=_read_context,
    help="The value of $NAME in a filter: a number, true, false, or text. Repeat for each name.",
)


def check_names(text: str, context: Context) -> None:
    """Raise FilterError for the first `$name` variable in the filter that was given no value."""
    for name in names_in(text):
        if name not in context:
            raise FilterError(f"${name} has no value: add --context {name}=VALUE", position=text.index(f"${name}"))


def filter_in_context(text: str, context: Context) -> Filter:
    """Parse a filter and substitute its `$name` variables. Raises FilterError, also for a missing value."""
    if not names_in(text):
        return parse(text)
    template = template_of_text(text)
    check_names(text, context)
    return Filter.from_tree(bound(template, context))


def filter_in_any_context(text: str, limits: FilterLimits = DEFAULT_LIMITS) -> Filter:
    """Parse a filter whose `$name` variables have no values yet. Raises FilterError.

    The result matches every reading that the filter could match with some values of the variables.
    """
    return Filter.from_tree(widest(template_of_text(text, limits)), limits) if names_in(text) else parse(text, limits)


async def follow_context(client: Client, stream: IO[bytes], names: set[str]) -> None:
    """Read JSON lines from the stream, and use them to update the `$name` variables of the client's filters.

    Only the variables in `names` are updated. Invalid lines are reported and skipped.
    """
    from actors.tools.commands.publish import read_lines

    async for lines in read_lines(stream):
        for number, line in lines:
            if not line.strip():
                continue
            try:
                found = msgspec.json.decode(decode_line(line), type=dict[str, Any])
                values = {name: value for name, value in found.items() if name in names}
                if values:
                    await client.set_context(values)
                    click.echo(f"context: {msgspec.json.encode(dict(client.context)).decode()}", err=True)
            except (msgspec.DecodeError, RecursionError, EncodingError, FilterError) as error:
                click.echo(f"--context-from, line {number}: {error}", err=True)
            except ConnectionLostError:
                return  # the subscription fails with the same error, which the command reports
