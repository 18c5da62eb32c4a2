"""Lists the commands that change a cluster. They name it, and never act on another cluster's data directory."""

import click

CHANGING: dict[str, str | None] = {
    **dict.fromkeys(("reload", "stop", "scale", "replace", "drain", "rebalance", "abort", "ngsi")),
    **{f"autoscaler {name}": None for name in ("mode", "pause", "resume")},
    **{f"store {name}": None for name in ("import", "rollback")},
    **{f"user {name}": None for name in ("add", "apply", "disable", "enable", "import", "remove", "role", "rotate")},
    **{f"condition {name}": None for name in ("define", "remove", "retire")},
    **{f"clients {name}": None for name in ("disconnect", "delete")},
    **{f"alarm {name}": None for name in ("acknowledge", "mute", "unmute")},
    **{f"pipeline {name}": None for name in ("run", "rebuild", "erase", "import")},
    **dict.fromkeys(("user set", "sink prune", "sink reload", "dead-letters resend", "output compact")),
    "sink phones": "ids",
    "edge refused": "retry",
}
"""The commands, each with the parameter without which it only reads, if any. `up` and `edge` log the cluster's name."""


def is_changing() -> bool:
    """Return whether the command that is running changes a cluster."""
    context, words = click.get_current_context(silent=True), list[str]()
    if context is None or context.resilient_parsing:
        return False
    parameters = context.params
    while context.parent is not None:
        words.insert(0, context.command.name or "")
        context = context.parent
    if (command := " ".join(words)) not in CHANGING or parameters.get("plan"):
        return False
    return (needed := CHANGING[command]) is None or bool(parameters.get(needed))
