"""What a broker's processes consist of: their sockets, files and event loops, and their supervision.

Each entry imports only those listed above it.

    process/      logging, priorities and child processes
    listener/     client sockets of a connection point: TCP, TLS and WebSocket
    storage/      the files that connection points, exit points and the coordinator write
    monitoring/   Prometheus endpoints and their service discovery, and the status as text
    runtime/      the shell that runs one state machine on an event loop, and the lanes to its peers
    supervision/  starts, monitors and replaces the Ray actors
    startup/      checks before a start, the local Ray head, and the registry of running clusters
    clients/      admin requests, and the logins of the cluster's own services
    uplink/       the outbox on disk and the connections of an edge or a link
    edge/         a whole cluster in one process, without Ray
"""
