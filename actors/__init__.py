"""The processes of a cluster, and the command line. Nothing here decides how the cluster behaves: `cluster/` does.

In the order of reading:

    shell.py                runs one machine of `cluster/` on an event loop: sockets and the clock in, bytes out
    lanes.py, transport.py  lanes between processes, over TCP
    clients.py, client_socket.py, acceptor.py
                            clients' connections
    gathering.py            ... whose single small messages become batches; open_files.py: how many there may be
    tls_socket.py, handshakes.py, certificate_files.py
                            ... and their TLS
    filter_worker.py        the process that parses a connection point's costly filters
    background.py           lets that process, and TLS handshakes, give way to notifications
    performers.py           what a shell needs of those who start processes, write files and check logins
    start.py                opens the ports of a slice or of the coordinator, and restores what is on disk
    session_store.py, store.py, output_writer.py
                            what connection points, the coordinator and exit points write to disk
    full_disk.py            ... and how they wait when it is full
    exporter.py, discovery.py
                            metrics for Prometheus, and the list of where they are

    roles.py                the Ray actor of a slice; spares.py keeps such processes ready
    coordinator.py          the Ray actor of the coordinator; succession.py and standby.py: another one takes over
    active_coordinator.py   what the coordinator's process runs: the machine, supervisor.py, the autoscaler
    launch.py               starts a whole cluster and stops it; obstacles.py finds what would prevent that
    local_ray.py            starts Ray on loopback; process_table.py finds processes and their listening sockets

    run_files.py, asking.py how commands find a running cluster, and ask its coordinator
    cli.py, commands/       the command `kittiwake`, a file for each command
    demo.py                 `kittiwake demo`, with demo_oracle.py and demo_tally.py, which prove its result,
                            and demo_city.py, which keeps the city going
    web/                    the web page's process

The manual for users is README.md beside this file.
"""
