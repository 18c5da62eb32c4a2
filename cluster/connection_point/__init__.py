"""The connection point: the layer that holds the clients' connections and sessions.

It is a state machine made of parts. Start with `machine.py`, which shows how events reach them.
Each entry imports only those below it. `tests/test_layering.py` checks that, and lists the few exceptions.

    machine             `ConnectionPoint`: dispatches events, and runs the end of each round and each tick
    peer_messages       dispatches the messages of other slices and of the coordinator
    view_changes        applies view changes and recoveries
    reloading           applies a reloaded configuration
    ending_clients      disconnects clients and deletes sessions for an operator
    inspection/         read-only queries for operators and metrics
    endpoints/          turns the input of SDK, MQTT and forwarded clients into frames, and schedules them fairly
    client_requests     dispatches those frames
    parts               constructs the parts, and passes each the objects that it uses

    conditions/         named conditions, which run as built-in clients
    interest/           announced sources, and whether any subscription wants them
    login/              authentication, login and takeovers
    subscribing/        subscriptions, from Subscribe to Done, with their permissions and `$names`
    durable_lifecycle/  creates, restores and ends durable sessions
    delivery/           notifications, from the exit points through the queues to the clients
    migration/          moves clients and their state to other connection points, to spread the load or to leave
    hand_back/          passes the messages of a member that leaves a shared subscription to the other members
    mqtt/               what MQTT adds to a session, such as its will and packet identifiers
    past/               subscriptions with `since`, which read the matched output before they go live
    rules/              runs the rules of subscriptions and conditions
    clients/            opens and closes connections, creates their sessions, and orders a client's connections
    publishing/         publications, from Publish to the acknowledgement
    routing/            sends publications and subscription changes to the access points
    channel             reliable, ordered messages to other connection points

    state/              what the parts share: the records of clients, the clock, the views, the output and the counters
    filters/            parses filters, and counts them against a user's quota
    durable/            one session that survives disconnections and crashes, with its queue
    retained/           stores and searches retained messages
    queue/              the in-memory queue of one client's notifications
    stored_policy       a subscription's policy: how its queue overflows, and its group or share of the keys
    notes               stored records about publications that are still to be passed on
    journal             batches disk writes, and defers actions until they are durable

Parts do not register themselves. A new part is constructed in `parts.py`, or in `machine.py` if it needs a dispatcher.
It is called from each hook that it needs:

    to react to                          add a call to
    ----------------------------------   -------------------------------------------------------------------------
    a client's frame                     `ClientRequests._request`, and `must_wait` if the frame can be deferred
    a slice or the coordinator           `PeerMessages.handle`
    another connection point             `PeerMessages._relayed`
    an event from the shell              `ConnectionPoint.handle`
    the end of a round                   `ConnectionPoint._end_round`, before the flush that sends the part's output
    time                                 `ConnectionPoint._tick` and `ConnectionPoint.deadline_ms`
    a login                              `Login.open`
    a closed connection                  `ConnectionPoint._gone`
    the end of a durable session         `DurableSessions.discard`
    a restart with state on disk         the case `JournalRestored` in `ConnectionPoint.handle`
    the permission to serve clients      the case `Serve` in `PeerMessages._change_service`
    a view change                        `ViewChanges._view_changed`
    the start and end of a recovery      `ViewChanges.recover` and `resume`
    the departure of this process        `ClientDeparture.advance`, if the part's state must move first
    a reloaded configuration             `Reloading.apply`
    a request for metrics                `ConnectionPoint.gauges`; counters are declared in `state/counters.py`
"""
