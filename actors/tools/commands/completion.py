"""`kittiwake completion`: prints a shell completion script."""

import click
from click.shell_completion import get_completion_class

SHELLS = ("bash", "zsh", "fish")
ZSH_SETUP = "(( $+functions[compdef] )) || { autoload -Uz compinit && compinit; }"


@click.command(short_help="Print a shell's completion script.")
@click.argument("shell", type=click.Choice(SHELLS), default="bash")
@click.pass_context
def completion(ctx: click.Context, shell: str) -> None:
    """Print the script that completes kittiwake's commands, options, examples, layers and roles in SHELL.

    \b
    bash:  eval "$(kittiwake completion bash)"       in ~/.bashrc
    zsh:   eval "$(kittiwake completion zsh)"        in ~/.zshrc
    fish:  kittiwake completion fish | source        in ~/.config/fish/config.fish
    """
    kind = get_completion_class(shell)
    assert kind is not None, f"click completes {shell}"
    complete = kind(ctx.find_root().command, {}, "kittiwake", "_KITTIWAKE_COMPLETE")
    # `complete.source()` would needlessly start a bash process to check its version.
    script = complete.source_template % complete.source_vars()
    click.echo(script.replace("\n", f"\n{ZSH_SETUP}\n", 1) if shell == "zsh" else script)  # `#compdef` stays first
