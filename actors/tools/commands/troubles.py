"""Reports the parts of an input file that could not be used."""

import click

from cluster.readings import ReadingsReport


def show_troubles(report: ReadingsReport) -> None:
    """Print notes on values that were converted, then the unusable rows with their positions."""
    for note in report.notes.values():
        click.echo(str(note), err=True)
    for trouble in report.troubles:
        click.echo(str(trouble), err=True)
    more = report.trouble_count - len(report.troubles)
    if more:
        click.echo(f"and {more:,} more like these", err=True)
