"""Reports expected errors as one line on stderr and an exit code, without a stack trace."""

import contextlib
import os
import signal
import sys
import unicodedata
from collections.abc import Iterator
from importlib.util import find_spec

import click

from actors.broker.process.extras import EXTRA_OF, missing_extra
from actors.broker.process.streams import are_guarded
from cluster.errors import ConnectionLostError, FilterError, KittiwakeError

_NOT_IN_EDGE = ("cryptography", "ray", "pyarrow", "pyroaring")  # modules that the extra `edge` does not install
_SHOWN = 100  # characters of a filter shown around an error
_INSTEAD: dict[str, dict[tuple[str, ...], str]] = {
    "sub": {
        ("--retained", "--retain"): "For the retained messages, write `--initial valid`.",
        ("-t", "--topic"): "Write the topic in the filter, as in 'topic matches \"air/#\"'.",
    },
    "pub": {
        ("--retained", "--retain", "-r"): "To retain a message, write `--valid-for`.",
        ("-t", "--topic"): 'The topic is the attribute `topic`, as in \'{"topic": "air/28", "no2": 95}\'.',
    },
    **{name: {("--host",): "Set `client_port.host` in the configuration file."} for name in ("up", "edge")},
}
"""For each command, the advice for options that it lacks but users expect."""


class Interrupted(Exception):
    def __init__(self, number: int) -> None:
        self.number = number
        super().__init__(signal.Signals(number).name)


class CommandFailure(click.ClickException):
    """Prints `Error: ...` and exits with code 1."""


@contextlib.contextmanager
def friendly(ctx: click.Context) -> Iterator[None]:
    try:
        yield
    except click.UsageError as error:
        for options, hint in _INSTEAD.get(ctx.invoked_subcommand or "", {}).items():
            if isinstance(error, click.NoSuchOption) and error.option_name in options:
                raise click.UsageError(f"{error.message.rstrip('.')}. {hint}", error.ctx) from error
        is_misplaced = getattr(error, "option_name", "") == "-c" or "unexpected extra argument" in error.message
        if is_misplaced and error.ctx and any("--config" in one.opts for one in error.ctx.command.params):
            hint = f"To name the configuration, write `{error.ctx.command_path} --config FILE`."
            raise click.UsageError(f"{error.message.rstrip('.')}. {hint}", error.ctx) from error
        raise
    except ConnectionLostError as error:
        hint = _unreachable_hint() if error.code in ("connection", "unreachable") else ""
        raise CommandFailure(f"{error}{hint}") from error
    except KittiwakeError as error:
        raise CommandFailure(str(error)) from error
    except ModuleNotFoundError as error:
        extra = EXTRA_OF.get((error.name or "").partition(".")[0])
        if extra is None:
            raise
        if ctx.invoked_subcommand == "up" and find_spec("ray") is None:  # its imports run before its `require_ray`
            raise CommandFailure(missing_extra("`up`", "broker", "ray")) from error
        if ctx.invoked_subcommand == "edge" and extra == "broker" and error.name not in _NOT_IN_EDGE:
            extra = "edge"
        raise CommandFailure(missing_extra(f"`{ctx.invoked_subcommand}`", extra, error.name)) from error
    except BrokenPipeError as error:
        if are_guarded():  # so it was another pipe; click would exit without a message
            raise RuntimeError("a pipe or socket has broken") from error
        # The reader closed the pipe, as `head` does. This is not a failure; discard the buffered output.
        with contextlib.suppress(OSError):  # includes io.UnsupportedOperation, if stdout is not a file
            stdout = sys.stdout.fileno()
            os.dup2(os.open(os.devnull, os.O_WRONLY), stdout)
        ctx.exit(0)
    except OSError as error:
        if error.filename is None:
            raise
        raise CommandFailure(f"{error.filename}: {error.strerror}") from error
    except Interrupted as error:
        ctx.exit(128 + error.number)
    except KeyboardInterrupt:  # raised before the command installed its signal handlers
        if sys.stderr.isatty():
            click.echo(err=True)  # end the line after the terminal's ^C
        ctx.exit(128 + signal.SIGINT)


def _unreachable_hint() -> str:
    from actors.broker.startup.starting import starting

    for one in starting():
        return f"; cluster {one.name!r} is still starting at {one.url}, so try again in a moment"
    return "; is a cluster running there? `kittiwake up` starts one"


def show_filter_error(text: str, error: FilterError) -> str:
    """Format a filter error: the message, the filter, and a caret under the error position."""
    position = error.position
    if position is None:
        return str(error)
    shown = "".join(" " if character.isspace() else character for character in text)
    position = min(position, len(shown))
    start = max(0, position - _SHOWN // 2) if len(shown) > _SHOWN else 0
    window = shown[start : start + _SHOWN]
    before, after = "..." if start else "", "..." if start + _SHOWN < len(shown) else ""
    indent = sum(_columns(character) for character in before + shown[start:position])
    return f"{error.reason}\n  {before}{window}{after}\n  {' ' * indent}^"


def _columns(character: str) -> int:
    if unicodedata.combining(character):
        return 0
    return 2 if unicodedata.east_asian_width(character) in "WF" else 1
