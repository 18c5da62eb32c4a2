"""The tools with which an operator runs a cluster.

Each entry imports only those listed above it.

    lifecycle/  detached clusters with their services, and reloading the configuration
    backup/     backs up a running cluster, and restores it
    mosquitto/  conversion of a Mosquitto configuration
    demo/       the self-checking run behind `kittiwake demo`
    commands/   the subcommands of `kittiwake`
"""
