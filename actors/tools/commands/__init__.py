"""The subcommands of `kittiwake` and their helpers. Each command imports broker modules only when it runs."""
