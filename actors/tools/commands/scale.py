"""`kittiwake scale`, `replace`, `transitions` and `abort`: resize a running cluster and inspect the changes."""

import itertools
import json
import re
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any

import click

from actors.broker.monitoring.status_text import changes
from actors.tools.commands.choosing import chosen_config
from actors.tools.commands.failures import Interrupted
from actors.tools.commands.operations import describe_history, describe_operation, describe_plan
from actors.tools.commands.options import cluster_option, completing, json_option, options
from actors.tools.commands.running import run
from cluster.config import STRATEGIES
from cluster.messages.documents import Document

if TYPE_CHECKING:
    from cluster.admin import Admin


LAYERS = ("connection_points", "access_points", "matchers", "exit_points")
COPIES, WORKERS = "matcher_copies", "workers"
_counted = completing(lambda _: (WORKERS, *LAYERS, COPIES))


def layer_of(text: str) -> str | None:
    """Normalise a layer name such as `matchers`, `Matcher` or `exit-point`. Return None if it is unknown."""
    name = re.sub(r"[\s_-]+", "_", text.strip().lower()).removesuffix("s") + "s"
    return name if name in LAYERS else None


def counts_of(ctx: click.Context, param: click.Parameter, words: tuple[str, ...]) -> dict[str, int]:
    """Parse layer sizes written as `matchers=3 exit_points=2`, `matchers 3`, `3 matchers` or `--exit-points 2`."""
    parts = re.split(r"[\s=:]+", re.sub(r"(?<!\S)--(?=[A-Za-z])", "", " ".join(words)).strip())
    # Names and counts alternate, in either order. A name may have several words.
    runs = [(is_name, " ".join(run)) for is_name, run in itertools.groupby(parts, lambda part: part[:1].isalpha())]
    if len(runs) % 2:
        raise click.BadParameter(f"{' '.join(words)!r} is not of the form matchers=3", ctx, param)
    counts: dict[str, int] = {}
    for (name_is_first, first), (_, second) in zip(runs[::2], runs[1::2], strict=True):
        name, count = (first, second) if name_is_first else (second, first)
        layer = COPIES if re.fullmatch(r"(matchers?[\s_-]+)?cop(y|ies)", name.lower()) else layer_of(name)
        layer = WORKERS if name.lower() in ("worker", WORKERS) else layer
        if layer is None:
            known = ", ".join((*LAYERS, COPIES, WORKERS))
            raise click.BadParameter(f"unknown layer {name!r}; expected one of {known}", ctx, param)
        if not (count.isascii() and count.isdigit()) or not int(count):
            raise click.BadParameter(f"{layer}: {count!r} is not a whole number above 0", ctx, param)
        if layer in counts:
            raise click.UsageError(f"{layer} is given twice", ctx)
        counts[layer] = int(count)
    return counts


def slice_of(ctx: click.Context, text: str) -> tuple[str, int]:
    """Parse a process name such as `matcher 2`, `2 matcher` or `matcher=2` into `("matcher", 2)`."""
    parts = re.split(r"[\s=:]+", text.strip())
    named = " ".join(part for part in parts if part[:1].isalpha())
    rest = " ".join(part for part in parts if not part[:1].isalpha())
    layer = layer_of("connection_point" if named.lower() == "worker" else named)  # it gives a worker its number
    if layer is None:
        known = ", ".join(one.removesuffix("s") for one in LAYERS)
        raise click.UsageError(f"unknown layer {named or text!r}; expected one of {known}", ctx)
    if not (rest.isascii() and rest.isdigit()):
        raise click.UsageError(f"which {named}? Give the number of its slot, as `kittiwake top` shows it", ctx)
    return layer.removesuffix("s"), int(rest)


change_options = options(
    cluster_option,
    click.option(
        "--strategy",
        type=click.Choice(STRATEGIES),
        help="Move subscriptions in steps or all at once. Default: as in the configuration.",
    ),
    click.option("--plan", is_flag=True, help="Show the plan without executing it."),
    click.option("--no-wait", is_flag=True, help="Return without waiting for the operation to finish."),
    json_option,
)


@click.command(short_help="Change the number of slices in a layer.", context_settings={"ignore_unknown_options": True})
@click.argument(
    "counts", metavar="LAYER=COUNT...", nargs=-1, required=True, callback=counts_of, shell_complete=_counted
)
@change_options
@click.pass_context
def scale(
    ctx: click.Context,
    counts: dict[str, int],
    config_path: str | None,
    strategy: str | None,
    plan: bool,
    no_wait: bool,
    as_json: bool,
) -> None:
    """Set the number of slices of connection_points, access_points, matchers or exit_points, in one operation.

    `matchers` partitions the subscriptions, which helps with memory and frequent subscription changes. `matcher_copies`
    replicates the partitions and spreads publications over the copies, for throughput and failover.

    `workers` sets all layers at once: each worker is one process with a slice of every layer. Use it for MQTT devices.

    Publishers and subscribers keep working during the change. Ctrl-C only stops waiting; use `kittiwake abort` to
    cancel the operation. Exit code 0 on completion, 1 if the operation is refused or aborted.

    \b
    kittiwake scale workers=4
    kittiwake scale matchers=3
    kittiwake scale matcher_copies=2
    kittiwake scale matchers 4 exit_points 2 access_points 2
    kittiwake scale matchers=8 --plan
    """
    _change(ctx, config_path, {**counts, "strategy": strategy}, plan, no_wait, as_json)


@click.command(short_help="Replace a slice with a new process.")
@click.argument("layer", shell_complete=completing(lambda _: (one.removesuffix("s") for one in (WORKERS, *LAYERS))))
@click.argument("slot", required=False)
@change_options
@click.pass_context
def replace(
    ctx: click.Context,
    layer: str,
    slot: str | None,
    config_path: str | None,
    strategy: str | None,
    plan: bool,
    no_wait: bool,
    as_json: bool,
) -> None:
    """Replace the slice SLOT of LAYER with a new process, which gets a new slot number.

    A worker is replaced with all its slices. Options and exit codes are the same as for `kittiwake scale`.

    \b
    kittiwake replace matcher 2
    """
    known, number = slice_of(ctx, layer if slot is None else f"{layer} {slot}")
    change = {"replace": [(known, number)], "strategy": strategy}
    _change(ctx, config_path, change, plan, no_wait, as_json)


def _change(
    ctx: click.Context, config_path: str | None, change: Document, plan: bool, no_wait: bool, as_json: bool
) -> None:
    if plan:
        _show(ask(config_path, lambda admin: admin.plan(**change)), describe_plan, as_json)
        return
    operation = ask(config_path, lambda admin: admin.scale(**change, wait=False))
    if not no_wait and operation["state"] == "running":
        number = operation["number"]
        click.echo(f"kittiwake: operation {number}: {changes(operation['former'], operation['wanted'])}", err=True)
        try:
            operation = ask(config_path, lambda admin: admin.wait(number))
        except Interrupted:
            click.echo(f"kittiwake: operation {number} continues; see `kittiwake transitions`", err=True)
            raise
    _show(operation, describe_operation, as_json)
    ctx.exit(1 if operation["state"] == "aborted" else 0)


@click.command(short_help="Show recent scaling operations.")
@cluster_option
@json_option
def transitions(config_path: str | None, as_json: bool) -> None:
    """Show recent scaling operations, oldest first.

    Each row lists the number of workers before and after, or else the slices started and stopped. It also has the key
    groups moved and the minimum possible, the subscriptions and bytes copied, the total and per-phase duration, and the
    reason if the operation was aborted.

    \b
    kittiwake transitions
    kittiwake transitions --json
    """
    _show(ask(config_path, lambda admin: admin.transitions()), describe_history, as_json)


@click.command(short_help="Abort the running scaling operation.")
@cluster_option
@json_option
def abort(config_path: str | None, as_json: bool) -> None:
    """Abort the running scaling operation. Committed view changes remain, and no data is lost.

    Exit code 1 if no operation is running.

    \b
    kittiwake abort
    """
    _show(ask(config_path, lambda admin: admin.abort()), describe_operation, as_json)


def ask[T](config_path: str | None, work: Callable[[Admin], Coroutine[Any, Any, T]]) -> T:
    from actors.broker.clients.admin_client import open_admin

    config = chosen_config(config_path)
    return run(lambda _: work(open_admin(config)))


def _show(document: Any, describe: Callable[[Any], str], as_json: bool) -> None:
    click.echo(json.dumps(document, indent=2) if as_json else describe(document))
