"""The command `kittiwake`: which commands there are, by what they are used for.

A command's module is imported when that command is called, so that `--help` and the small commands answer at once.
"""

from __future__ import annotations

from collections.abc import Iterator
from importlib import import_module
from typing import Any, NamedTuple

import click
from click.shell_completion import CompletionItem

EPILOG = """Exit codes: 0 all went well; 1 something was refused, failed or differs (of `why`: it does not match); 2 the
command line is wrong (of `why`: or there is no answer); 130 or 143 a signal ended it before it was done."""


class CommandEntry(NamedTuple):
    """One command. module: below actors.commands; it has the command under its own name. help: its `short_help`."""

    name: str
    module: str
    help: str


GROUPS: dict[str, tuple[CommandEntry, ...]] = {
    "Try": (CommandEntry("demo", "demo", "See it work: a cluster, six subscribers, real or made-up readings."),),
    "Run a cluster": (
        CommandEntry("up", "broker", "Start a cluster and keep it up."),
        CommandEntry("stop", "stop", "End a running cluster."),
        CommandEntry("status", "status", "Show how a running cluster is."),
        CommandEntry("top", "top", "Watch a running cluster."),
        CommandEntry("web", "web", "Serve the live map and the console."),
        CommandEntry("scale", "scale", "Change how many slices the layers have."),
        CommandEntry("replace", "scale", "Put a new process in the place of a slice."),
        CommandEntry("transitions", "scale", "Show what the view changes were."),
        CommandEntry("abort", "scale", "Give up the view change that runs."),
        CommandEntry("autoscaler", "autoscaler", "Ask the autoscaler for its reasons; pause it."),
        CommandEntry("policy", "policy", "Check a scaling policy."),
        CommandEntry("config", "config", "Show example settings, boards, alert rules, a systemd unit."),
    ),
    "Let others in": (
        CommandEntry("user", "user", "Say who may log in, and what each may do."),
        CommandEntry("tls", "tls", "Make TLS certificates for a trial."),
    ),
    "Talk to it": (
        CommandEntry("pub", "publish", "Publish a reading, or JSON lines from stdin."),
        CommandEntry("sub", "subscribe", "Print what matches, as JSON lines."),
        CommandEntry("replay", "replay", "Publish readings from a file or folder."),
        CommandEntry("condition", "condition", "Define virtual sensors and alarms that the cluster runs."),
    ),
    "Ask": (
        CommandEntry("check", "check", "Check a filter, and try it on a file."),
        CommandEntry("why", "why", "Tell why a subscription matches a reading or not."),
        CommandEntry("busiest", "busiest", "Show which subscriptions most notifications are for."),
    ),
    "Analyse what was matched": (
        CommandEntry("analyse", "analyse", "Tables and a report from the matched output."),
        CommandEntry("output", "output", "Look at the matched output, check it, merge it."),
    ),
    "Set up the shell": (CommandEntry("completion", "completion", "Print a shell's completion script."),),
}
"""All commands; each stands in one group, in the order in which people meet them."""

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
}
"""Names that other programs have for our commands; whoever types one is told ours."""


class Commands(click.Group):
    """Loads a command when it is called, and turns expected trouble into one line and an exit code."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the names, in the order of the help."""
        del ctx
        return [entry.name for entry in _entries()]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Return a command; None if there is none of this name."""
        del ctx
        for entry in _entries():
            if entry.name == cmd_name:
                command = getattr(import_module(f"actors.commands.{entry.module}"), cmd_name)
                assert isinstance(command, click.Command), cmd_name
                return command
        return None

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Return the command that the first word names; if there is none, fail and suggest one with a similar name."""
        name = args[0] if args else ""
        names = self.list_commands(ctx)
        if name not in names and not name.startswith("-"):
            import difflib

            near = [ALSO_CALLED[name]] if name in ALSO_CALLED else difflib.get_close_matches(name, names, 1)
            ctx.fail(f"No such command {name!r}." + (f" Did you mean `kittiwake {near[0]}`?" if near else ""))
        return super().resolve_command(ctx, args)

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Return the commands and options that begin so, without importing any."""
        found = [CompletionItem(one.name, help=one.help) for one in _entries() if one.name.startswith(incomplete)]
        return [*found, *click.Command.shell_complete(self, ctx, incomplete)]

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the commands by group, without importing them."""
        width = max(len(entry.name) for entry in _entries())
        for title, entries in GROUPS.items():
            with formatter.section(title):
                formatter.write_dl([(entry.name.ljust(width), entry.help) for entry in entries])

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command that was asked for."""
        from actors.commands.failures import friendly

        with friendly(ctx):
            return super().invoke(ctx)


def _entries() -> Iterator[CommandEntry]:
    for entries in GROUPS.values():
        yield from entries


@click.group(cls=Commands, epilog=EPILOG, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(package_name="kittiwake", prog_name="kittiwake")
def main() -> None:
    """Kittiwake delivers sensor readings to those whose filters they match.

    \b
    kittiwake demo                       see it work, on this machine
    kittiwake up                         start a cluster; in other terminals:
    kittiwake sub 'no2 > 40'             print the readings that match
    kittiwake pub '{"no2": 95}'          publish a reading
    kittiwake scale matchers=3           have more processes, while it serves
    kittiwake stop                       end it
    """


if __name__ == "__main__":
    main()
