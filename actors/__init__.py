"""The processes of a cluster and the command line. This package does the I/O; `cluster/` makes the decisions.

Each entry imports only those listed above it, which `tests/test_layering.py` checks. The exception is the coordinator
in `supervision/`, which loads `cluster_services.py` when it becomes active.

Helpers:

    logs.py              the format of every process's log, and summaries of repeated lines
    background.py        lowers the scheduling priority of long computations
    release.py           keeps processes of different releases out of one cluster
    child_process.py     runs the web, sink and pipeline processes, and restarts them
    pausable.py          read-side backpressure for asyncio protocols
    process_table.py     reads processes and their listening sockets
    secret_files.py      reads files with passwords
    extras.py            names the extra that installs a missing module
    text_table.py        aligns rows of text in columns
    status_text.py       facts and phrases about a cluster's status, for the commands and the console
    publishing.py        publishes from an iterator, for the commands and the demo

Running a cluster:

    listener/            client sockets of a connection point: TCP, TLS and WebSocket
    storage/             the files that connection points, exit points and the coordinator write
    monitoring/          Prometheus endpoints and their service discovery
    runtime/             the shell that runs one state machine on an event loop, and the lanes to its peers
    supervision/         the Ray actors, and how they are started, monitored and replaced
    startup/             checks before a start, the local Ray head, and the registry of running clusters
    admin_client.py      sends admin requests to the coordinator
    service_load.py      reports the CPU use of a process that does not scale
    launch.py            starts and stops a whole cluster (public)
    connecting.py        logs the cluster's own services in to it
    uplink/              the outbox on disk and the connections of an edge or a link
    edge/                a whole cluster in one process, without Ray

Its services, which are clients of the cluster:

    links/               the process behind `kittiwake link`
    dead_letters.py      reads dead letters, and queues them again
    sinks/               the process that delivers to webhooks, Apprise, PostgreSQL and Kafka
    pipeline/            the process that runs the Spark pipeline, and exports its aggregates
    web/                 the web server for the live map and the console
    ngsi/                the NGSI-v2 server
    cluster_services.py  what the coordinator of a cluster with a store runs in place of `kittiwake up`

Operating it:

    detached.py          starts, attaches to and stops a cluster that outlives `kittiwake up`
    reloading.py         applies a changed configuration file to a running cluster
    backup/              backs up a running cluster, and restores it
    mosquitto/           conversion of a Mosquitto configuration
    demo/                the self-checking run behind `kittiwake demo`
    commands/            the subcommands of `kittiwake`
    cli.py               the `kittiwake` entry point (public)

Start reading at `runtime/shell.py`. See also docs/internals/architecture.md.
"""
