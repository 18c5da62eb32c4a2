"""The files that `replay`, `check` and `pipeline import` read."""

from collections.abc import Sequence

import click

from cluster.helpers.quantities import plural
from cluster.readings.formats import FORMATS, InputFile, list_inputs

paths_argument = click.argument("paths", metavar="PATH...", nargs=-1, required=True, type=click.Path())
format_option = click.option("--format", type=click.Choice(FORMATS), help="Default: detected from each file's name.")


def listed(paths: Sequence[str], format: str | None) -> list[InputFile]:
    """Return the files of readings in the paths, and report a folder's other files. Raises ReadingsError."""
    files, left_out = list_inputs(paths, format)
    if left_out:
        names = ", ".join(map(str, left_out[:5])) + " and more" * (len(left_out) > 5)
        click.echo(f"left out {plural(len(left_out), 'file')} of another or an unclear format: {names}", err=True)
    return files
