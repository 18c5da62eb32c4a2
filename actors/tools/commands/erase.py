"""`kittiwake pipeline erase`: deletes the readings of a device."""

import time
from contextlib import closing
from functools import partial

import click

from actors.tools.commands.choosing import chosen_config
from actors.tools.commands.failures import CommandFailure
from actors.tools.commands.options import cluster_option
from actors.tools.commands.pipeline_waiting import finish
from cluster.config.pipeline import ERASED, REJECTED_SUFFIX
from cluster.errors import KittiwakeError
from cluster.helpers.quantities import duration_text


@click.command(short_help="Delete a device's readings and aggregates.")
@click.argument("device")
@cluster_option
@click.option("--key", "keys", multiple=True, help="An attribute that names DEVICE. The default is the tables' key.")
def erase(device: str, config_path: str | None, keys: tuple[str, ...]) -> None:
    """Delete the readings that DEVICE has sent until now from all tables, their aggregates and PostgreSQL.

    DEVICE is the name in the aggregates' column `key`. This cannot be undone, not even by a rebuild. The command ends
    with a list of the places where copies remain. If no pipeline runs, it starts Spark itself.

    \b
    kittiwake pipeline erase anna
    """
    from actors.broker.startup.owners import foreign_tables
    from actors.services.pipeline.owning import OwnTables
    from actors.services.pipeline.places import settings_of
    from cluster.spark.pipeline import delta, erasing, state
    from cluster.spark.retention import RETENTIONS

    config = chosen_config(config_path)
    settings, failures = settings_of(config), []
    key_names, *other_keys = [keys] if keys else {one.keys for one in settings.tables.values()}
    if other_keys or not device:
        raise CommandFailure("the tables have different keys; choose one with --key" if device else "DEVICE is empty")
    own = OwnTables(config)
    lake, erasure = own.lake, state.Erasure(device, key_names, time.time_ns() // 1000)
    request = erasing.request_erasure(lake, erasure, spared=foreign_tables(config, lake))
    click.echo(f"erasing {device}; after Ctrl-C, run this command again", err=True)
    open_table = partial(delta.Table, lake)
    copies = []  # the places where the device's data may remain, for the final message
    unhandled = {folder for folder in lake.names("") if folder[0] not in "_."}  # the tables not erased so far
    for name in settings.tables:
        try:
            own.check(name)
            finish(config, name)
            aggregates = erasing.aggregates_of(open_table, name)
            family = [
                one for one in (open_table(name), open_table(name + REJECTED_SUFFIX), *aggregates) if one.refresh()
            ]
            count = family[0].state.erased[request].rows if family and request in family[0].state.erased else 0
            click.echo(f"table {name}: erased {count:,} rows" + ("" if count else f"; none had the name {device!r}"))
            unhandled -= {one.name for one in family}
            for one in family:
                retention = one.delta.metadata().configuration.get(RETENTIONS[0], "1 week").removeprefix("interval ")
                copies.append(f"old versions of {one.name}: {retention} and 10 minutes, if the pipeline runs")
            for one in aggregates if settings.postgres else ():
                from actors.services.pipeline.postgres import PostgresCopy

                with closing(PostgresCopy(config)) as copy:
                    copy.send(one.name, only_known=one.name.rpartition("_")[2] not in settings.tables[name].every)
                click.echo(f"{one.name} in PostgreSQL is up to date")
        except (CommandFailure, KittiwakeError) as error:
            failures.append(f"table {name}: {str(error).removeprefix(f'table {name} ')}")
    age_s = config.output.retention_age_s
    copies += [
        f"aggregates of expired rows, in a table whose key is no longer {', '.join(key_names)}: until they expire",
        "files that other programs wrote into these tables: until you run VACUUM",
        *(f"{one}, in the lake and in PostgreSQL: not erased" for one in sorted(unhandled)),
        "the matched output: " + (f"up to {duration_text(age_s * 1.25)}" if age_s else "no limit of age is set"),
        "retained messages, queues of sessions, dead letters: until they are replaced, delivered or expire",
        "the web page's history, whose hourly means never expire: until you delete it",
        "backups, sinks, linked brokers, subscribers, versions of an S3 bucket: until you delete them there",
        f"its name, in {ERASED}/ and the tables' state: always, to keep these readings out",
    ]
    click.echo("\n  ".join(["later readings of the device are loaded as usual; copies may remain in", *copies]))
    if failures:
        raise CommandFailure(f"{'; '.join(failures)}; fix that, and run this command again")
