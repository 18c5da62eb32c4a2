"""The processes of a cluster and the command line. This package does the I/O; `cluster/` makes the decisions.

Each entry imports only those listed above it, which `tests/test_layering.py` checks. The exception is the coordinator
in `supervision/`, which loads `lifecycle/cluster_services.py` when it becomes active.

Running a cluster:

    process/              logging, priorities and child processes
    listener/             client sockets of a connection point: TCP, TLS and WebSocket
    storage/              the files that connection points, exit points and the coordinator write
    monitoring/           Prometheus endpoints and their service discovery, and the status as text
    runtime/              the shell that runs one state machine on an event loop, and the lanes to its peers
    supervision/          starts, monitors and replaces the Ray actors
    slice_actor.py        the Ray actor that runs one slice, or all slices that share a process
    coordinator_actor.py  the Ray actor of the coordinator, active or on standby
    startup/              checks before a start, the local Ray head, and the registry of running clusters
    clients/              admin requests, and the logins of the cluster's own services
    launch.py             starts and stops a whole cluster (public)
    uplink/               the outbox on disk and the connections of an edge or a link
    edge/                 a whole cluster in one process, without Ray

Its services, which are clients of the cluster:

    links/                the process behind `kittiwake link`
    sinks/                the process that delivers to webhooks, Apprise, PostgreSQL and Kafka
    pipeline/             the process that runs the Spark pipeline, and exports its aggregates
    web/                  the web server for the live map and the console
    ngsi/                 the NGSI-v2 server

Operating it:

    lifecycle/            detached clusters with their services, and reloading the configuration
    backup/               backs up a running cluster, and restores it
    mosquitto/            conversion of a Mosquitto configuration
    demo/                 the self-checking run behind `kittiwake demo`
    commands/             the subcommands of `kittiwake`
    cli.py                the `kittiwake` entry point (public)

Start reading at `runtime/shell.py`. See also docs/internals/architecture.md.
"""
