"""The connection point: the layer that holds the clients' connections and sessions.

It is a state machine made of parts. Start with `machine.py`, which shows how events reach them.

    machine          `ConnectionPoint`: dispatches events, and runs the end of each round and each tick
    parts            constructs the parts, and passes each the objects that it uses
    client_requests  dispatches the frames of clients
    peer_messages    dispatches the messages of other slices and of the coordinator
    view_changes     applies view changes and recoveries
    reloading        applies a reloaded configuration
    channel          reliable, ordered messages to other connection points
    records          the data classes for connections and sessions
    stored_policy    a subscription's policy: how its queue overflows, and its group or share of the keys
    journal          batches disk writes, and defers actions until they are durable
    notes            stored records about unacknowledged publications
    state/           the clock, the views, the client table, the output buffer with its gate, and the counters

    clients/         connections, fair scheduling, authentication and login
    mqtt/            MQTT clients and their persistent sessions
    publishing/      publications, from Publish to the acknowledgement
    subscribing/     subscriptions, from Subscribe to Done, with their permissions and `$names`
    delivery/        notifications, from the exit points through the queues to the clients
    durable/         sessions that survive disconnections and crashes
    retained/        retained messages, and their delivery to new subscriptions
    past/            subscriptions with `since`, which read the matched output before they go live
    rules/           the state of subscriptions with rules, and named conditions
    interest/        announced sources, and whether any subscription wants them
    migration/       moves clients and their state to other connection points, to spread the load or to leave
    inspection/      read-only queries for operators and metrics

Parts do not register themselves. A new part is constructed in `parts.py`, and called from each hook that it needs:

    to react to                          add a call to
    ----------------------------------   -------------------------------------------------------------------------
    a client's frame                     `ClientRequests._request`, and `must_wait` if the frame can be deferred
    a slice or the coordinator           `PeerMessages.handle`
    another connection point             `PeerMessages._relayed`
    an event from the shell              `ConnectionPoint.handle`
    the end of a round                   `ConnectionPoint._end_round`, before the flush that sends the part's output
    time             `ConnectionPoint._tick`, and `needs_ticks` if the idle tick rate is too slow
    a login                              `Login.open`
    a closed connection                  `ConnectionPoint._gone`
    the end of a durable session         `DurableSessions.discard`
    a restart with state on disk         the case `JournalRestored` in `ConnectionPoint.handle`
    the permission to serve clients      the case `Serve` in `PeerMessages._change_service`
    a view change                        `ViewChanges._view_changed`
    the start and end of a recovery      `ViewChanges.recover` and `resume`
    the departure of this process        `ClientDeparture._advance`, if the part's state must move first
    a reloaded configuration             `Reloading.apply`
    a request for metrics                `ConnectionPoint.gauges`; counters are declared in `state/counters.py`
"""
