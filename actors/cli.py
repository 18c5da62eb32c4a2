"""The `kittiwake` command and its subcommands, grouped by purpose.

A subcommand's module is imported only when it runs, so that `--help` and the small commands start quickly.
"""

from keyword import iskeyword
from typing import Any, NamedTuple

import click
from click.shell_completion import CompletionItem

from cluster.helpers.installation import import_own

EPILOG = """Exit codes: 0 success; 1 something failed or was refused (for `why`: no match); 2 invalid command line (for
`why`: also no answer); 129, 130 or 143 interrupted by a signal."""


class CommandEntry(NamedTuple):
    """A subcommand, described without importing it."""

    name: str
    module: str
    """The module in `actors.tools.commands` that defines the command.

    The command's function has the command's name, with `_` appended if that is a Python keyword.
    """
    help: str
    """The command's line in `kittiwake --help`. Must equal its `short_help`."""


GROUPS: dict[str, tuple[CommandEntry, ...]] = {
    "Try": (CommandEntry("demo", "demo", "Run a cluster with six subscribers on sample readings."),),
    "Run a cluster": (
        CommandEntry("up", "broker", "Start a cluster and keep it running."),
        CommandEntry("edge", "edge", "Run a broker in one process, for a gateway."),
        CommandEntry("link", "link", "Forward readings to another cluster or MQTT broker."),
        CommandEntry("reload", "reload", "Apply a changed configuration without a restart."),
        CommandEntry("stop", "stop", "Stop a running cluster."),
        CommandEntry("status", "status", "Show the state of a running cluster."),
        CommandEntry("top", "top", "Watch a running cluster."),
        CommandEntry("web", "web", "Serve the live map and the console."),
        CommandEntry("ngsi", "ngsi", "Serve the FIWARE NGSI-v2 API."),
        CommandEntry("scale", "scale", "Change the number of slices in a layer."),
        CommandEntry("replace", "scale", "Replace a slice with a new process."),
        CommandEntry("drain", "drain", "Move everything off a machine."),
        CommandEntry("rebalance", "rebalance", "Even out the load of the connection points."),
        CommandEntry("transitions", "scale", "Show recent scaling operations."),
        CommandEntry("abort", "scale", "Abort the running scaling operation."),
        CommandEntry("autoscaler", "autoscaler", "Inspect and control the autoscaler."),
        CommandEntry("policy", "policy", "Check a scaling policy."),
        CommandEntry("backup", "backup", "Back up a cluster's data, users and configuration."),
        CommandEntry("restore", "backup", "Verify a backup, and restore it in a new folder."),
        CommandEntry("store", "store", "Move data to PostgreSQL, or undo an upgrade."),
        CommandEntry("config", "config", "Check a configuration, or show examples and a systemd unit."),
    ),
    "Security": (
        CommandEntry("user", "user", "Manage users and their roles."),
        CommandEntry("clients", "clients", "List and disconnect clients, and delete their sessions."),
        CommandEntry("tls", "tls", "Generate and renew TLS certificates."),
        CommandEntry("import", "importing", "Convert another broker's configuration."),
    ),
    "Publish and subscribe": (
        CommandEntry("pub", "publish", "Publish a reading, or JSON lines from stdin."),
        CommandEntry("sub", "subscribe", "Print matching readings as JSON lines."),
        CommandEntry("replay", "replay", "Publish readings from files or folders."),
        CommandEntry("sources", "sources", "List announced sources, or gaps in their coverage."),
        CommandEntry("condition", "condition", "Define virtual sensors and alarms that the cluster runs."),
        CommandEntry("alarm", "alarm", "List, acknowledge and mute alarms."),
    ),
    "Deliver to other systems": (
        CommandEntry("sink", "sink", "Show, test and reload webhooks and other sinks."),
        CommandEntry("dead-letters", "dead_letters", "List and resend undeliverable notifications."),
    ),
    "Diagnose": (
        CommandEntry("check", "check", "Check a filter or rule, and try it on a file."),
        CommandEntry("why", "why", "Explain whether a subscription matches a reading."),
        CommandEntry("trace", "trace", "Print what one client sends and receives."),
        CommandEntry("busiest", "busiest", "Show the subscriptions that match most often."),
    ),
    "Analyse the matched output": (
        CommandEntry("pipeline", "pipeline", "Run, show and rebuild the tables of the Spark pipeline."),
        CommandEntry("analyse", "analyse", "Build tables and reports from the matched output."),
        CommandEntry("output", "output", "List, verify and compact the matched output."),
    ),
    "Set up the shell": (CommandEntry("completion", "completion", "Print a shell's completion script."),),
}
"""All subcommands by help section, in the order in which a new user needs them."""
ENTRIES = {entry.name: entry for entries in GROUPS.values() for entry in entries}

ALSO_CALLED = {
    "start": "up",
    "run": "up",
    "down": "stop",
    "end": "stop",
    "ps": "status",
    "ls": "status",
    "publish": "pub",
    "send": "pub",
    "subscribe": "sub",
    "listen": "sub",
    "analyze": "analyse",
    "help": "--help",
    "version": "--version",
}
"""Command names that other programs use, mapped to the Kittiwake command to suggest instead."""
RESTART = " Run `kittiwake stop` and then `kittiwake up`. `kittiwake reload` applies most changes without a restart."


class Commands(click.Group):
    """A click group that imports subcommands lazily and turns expected errors into a message and an exit code."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the command names in the order of the help text."""
        del ctx
        return list(ENTRIES)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        del ctx
        if cmd_name not in ENTRIES:
            return None
        module = import_own(f"actors.tools.commands.{ENTRIES[cmd_name].module}")
        command = getattr(module, f"{cmd_name}_" if iskeyword(cmd_name) else cmd_name.replace("-", "_"))
        assert isinstance(command, click.Command), cmd_name
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name = args[0] if args else ""
        names = self.list_commands(ctx)
        if name not in names and not name.startswith("-") and not ctx.resilient_parsing:
            import difflib

            near = [ALSO_CALLED[name]] if name in ALSO_CALLED else difflib.get_close_matches(name, names, 1)
            near = [f"{' '.join(args[1:])} --help"] if name == "help" and args[1:] else near
            hint = RESTART if name == "restart" else f" Did you mean `kittiwake {near[0]}`?" if near else ""
            ctx.fail(f"No such command {name!r}.{hint}")
        ctx.invoked_subcommand = name  # for the error message, if importing the command fails
        return super().resolve_command(ctx, args)

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Return the commands and options with this prefix, without importing any command."""
        found = [CompletionItem(name, help=one.help) for name, one in ENTRIES.items() if name.startswith(incomplete)]
        return [*found, *click.Command.shell_complete(self, ctx, incomplete)]

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the grouped command list of the help text, without importing any command."""
        width = max(map(len, ENTRIES))
        for title, entries in GROUPS.items():
            with formatter.section(title):
                formatter.write_dl([(entry.name.ljust(width), entry.help) for entry in entries])

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if args and args[0].partition("=")[0] in ("-c", "--config") and not ctx.resilient_parsing:
            ctx.fail("Write --config after the command, as in `kittiwake up --config FILE`.")
        return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        from actors.tools.commands.failures import friendly

        with friendly(ctx):
            return super().invoke(ctx)


@click.group(cls=Commands, epilog=EPILOG, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(package_name="kittiwake", prog_name="kittiwake")
def main() -> None:
    """Kittiwake delivers sensor readings to the subscribers whose filters match them.

    \b
    kittiwake demo                       run a demo on this machine
    kittiwake up                         start a cluster; then, in other terminals:
    kittiwake sub 'no2 > 40'             print the readings that match
    kittiwake pub '{"no2": 95}'          publish a reading
    kittiwake scale matchers=3           add processes without downtime
    kittiwake stop                       stop the cluster
    """


if __name__ == "__main__":
    main()
