"""The coordinator decides cluster membership, scales the cluster and replaces dead processes. In reading order:

    machine            the state machine: cluster states and event dispatch
    routine            the events that need no Tick after them
    records            the state of each slice's process
    stored_state       the state stored on disk: view, target and operation history
    nodes              which machines can run slices, and which are silent
    shared             the state that all components share

    target             the desired slots, and the next view towards them
    transition         the phases of one view change
    recovery           the phases of one crash recovery
    stalls             when a launcher gives up on a recovery
    phases             phase timing
    lease              when a standby coordinator may take over

    placement          chooses the machine for each slice, and the spares for each machine
    sharing            chooses the process for each slice
    roster             starts and stops processes
    sessions           tracks where each client is logged in and where its durable session is stored
    logins             handles the connection points' session messages
    unstored_wills     keeps copies of the wills that connection points cannot store
    operations         the history of scaling operations
    waves              limits the key groups that one view change moves
    newcomers          starts the slices for a future view
    leavers            migrates clients and stops the slices that leave
    subscribers        finds the connection points whose subscribers would miss messages in a move
    steps              runs view changes until the target is reached
    scaling            the `scale`, `plan` and `abort` requests
    repairs            restores the matcher grid after a failover
    balancing          moves slices to a machine that was added or has come back
    budgets            checks that a move fits the limits of the connection points that take it
    demand             the load of the processes, and whether they are saturated
    rebalancing        moves clients between connection points until their load is even
    splitting          splits a busy process or adds workers, and merges quiet processes
    drains             moves everything off a machine
    recoveries         replaces dead slices
    arrivals           handles slices that join
    evictions          replaces the slices of a machine that is alive but cannot work
    watcher            detects failures and timeouts

    measures           metrics and autoscaler input
    status_document    the document behind `kittiwake status`
    attributes         queries the matchers for recently published attributes
    queries            forwards `why`, `clients` and `usage` to the connection points
    definitions        the list of conditions and its access control
    retirements        asks the connection points to delete a device's rule state
    divisions          spreads the keys of divided conditions over the connection points
    conditions         distributes and starts conditions, and expires leases
    groups             leases the partitions of worker groups to their members
    partition_homes    spreads the partitions of worker groups and sinks over the connection points
    unread_queues      reports the queues that nobody reads, and those that were deleted unread
    users              distributes the user list
    reloads            keeps and distributes the changes to the configuration
    referrals          divides the capacity of partner clusters among the connection points
    service_loads      keeps the load of the processes that do not scale
    sinks              keeps the sink process's latest report
    sink_rows          combines the status of a sink's queues
    mutes              keeps the mutes, and the alarms that sinks hold because of them
    pipeline           keeps the latest report of the pipeline's process
    start_erasures     carries out the erasures that a cluster finds at its start
    start_gate         makes publishers wait until the receivers of a starting cluster are ready
    waits              finds out how long messages wait inside the broker
    slowing            reports why publishers are slowed
    health             collects the facts for the health verdict
    change_log         logs each change, with who made it
    requests           dispatches operator requests

Each component receives its dependencies as constructor arguments.
"""
