"""`kittiwake policy`: validates scaling policies and prints their JSON Schema. Needs no cluster."""

import json
from pathlib import Path

import click

from cluster.helpers.quantities import plural


@click.group(short_help="Check a scaling policy.")
def policy() -> None:
    """Work with scaling policies, the YAML files that define how the autoscaler sizes the layers.

    \b
    kittiwake policy check autoscaler.yaml
    """


@policy.command(short_help="Validate policy files.")
@click.argument("files", metavar="FILE...", nargs=-1, required=True, type=click.Path(dir_okay=False))
@click.pass_context
def check(ctx: click.Context, files: tuple[str, ...]) -> None:
    """Validate policy files as `kittiwake up` would.

    Prints a summary of each valid policy. For an invalid one, prints each error with its file, line, key and allowed
    values, and exits with code 1. A layer without `max_replicas` can never grow, and gets a warning on stderr.

    \b
    kittiwake policy check autoscaler.yaml
    """
    from autoscaler.policy_file import load_policy, policy_warnings
    from autoscaler.summary import summary
    from cluster.errors import ConfigError

    failed = False
    for file in files:
        try:
            text = summary(load_policy(file))
        except ConfigError as error:
            click.echo(str(error), err=True)
            failed = True
        else:
            click.echo(f"{file}: {text}")
            for warning in policy_warnings(file):
                click.echo(f"warning: {warning}", err=True)
    ctx.exit(1 if failed else 0)


@policy.command(short_help="Print the JSON Schema of policies.")
@click.option("-o", "--output", type=click.Path(dir_okay=False), metavar="FILE", help="Write the schema to FILE.")
def schema(output: str | None) -> None:
    """Print the JSON Schema of policy files, which editors use for completion and validation.

    \b
    kittiwake policy schema -o policy.schema.json
    # and in the policy's first line:  # yaml-language-server: $schema=policy.schema.json
    """
    from autoscaler.policy_file import json_schema

    text = json.dumps(json_schema(), indent=2)
    if output is None:
        click.echo(text)
        return
    Path(output).write_text(text + "\n", encoding="utf-8")
    click.echo(f"{output}: {plural(len(text), 'character')}", err=True)
