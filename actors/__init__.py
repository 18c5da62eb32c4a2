"""The processes of a cluster and the command line. This package does the I/O; `cluster/` makes the decisions.

Each entry imports only those listed above it. `tests/test_layering.py` checks this order, and lists two exceptions.

    broker/               what a broker's processes consist of: sockets, files, event loops and supervision
    slice_actor.py        the Ray actor that runs one slice, or all slices that share a process
    coordinator_actor.py  the Ray actor of the coordinator, active or on standby
    launch.py             starts and stops a whole cluster (public)
    services/             clients of the cluster: the web server, sinks, the pipeline, links and the NGSI server
    tools/                the subcommands, and what only they need: backups, reloads, imports and the demo
    cli.py                the `kittiwake` entry point (public)

Start reading at `broker/runtime/shell.py`. See also docs/internals/architecture.md.
"""
