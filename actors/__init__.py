"""The processes of a cluster and the command line. This package does the I/O; `cluster/` makes the decisions.

Each package imports only those listed above it, except that `commands/` loads `web/` and `demo/` when it runs them,
and `supervision/` likewise loads `cluster_services.py`.

    logs.py        the format of every process's log, and summaries of repeated lines
    background.py  lowers the scheduling priority of long computations
    child_process.py  runs the web, sink and pipeline processes, and restarts them
    pausable.py    read-side backpressure for asyncio protocols
    process_table.py  reads processes and their listening sockets
    secret_files.py  reads files with passwords
    mosquitto/     conversion of a Mosquitto configuration
    listener/      client sockets of a connection point: TCP, TLS and WebSocket
    storage/       the files that connection points, exit points and the coordinator write
    backup/        backs up a running cluster, and restores it
    monitoring/    Prometheus endpoints and their service discovery
    runtime/       the shell that runs one state machine on an event loop, and the lanes to its peers
    supervision/   the Ray actors, and how they are started, monitored and replaced
    startup/       checks before a start, the local Ray head, and the registry of running clusters
    launch.py      starts and stops a whole cluster (public)
    detached.py    starts, attaches to and stops a cluster that outlives `kittiwake up`
    connecting.py  logs the cluster's own services in to it
    uplink/        the outbox on disk and the connections of an edge or a link
    edge/          a whole cluster in one process, without Ray
    links/         the process behind `kittiwake link`
    reloading.py   applies a changed configuration file to a running cluster
    commands/      the subcommands of `kittiwake`
    cluster_services.py  what the coordinator of a cluster with a store runs in place of `kittiwake up`
    web/           the web server for the live map and the console
    sinks/         the process that delivers to webhooks, Apprise, PostgreSQL and Kafka
    pipeline/      the process that runs the Spark pipeline, and exports its aggregates
    ngsi/          the NGSI-v2 server
    demo/          the self-checking run behind `kittiwake demo`
    cli.py         the `kittiwake` entry point (public)

Start reading at `runtime/shell.py`. See also docs/internals/architecture.md.
"""
