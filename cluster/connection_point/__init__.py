"""The connection point: the clients' connections and sessions, at the edge of the cluster.

`machine.py` shows on one page what comes in, who decides, and what goes out. In reading order:

    machine                which part takes what comes in
    parts                  all parts, each made with the others that it calls
    state/                 the clock, the views, the client table, the output and the counters
    records                the data of a connection, a session, a change that is underway

    connections            sockets: opened, pinged, closed with the reason
    sweep                  periodic work on all connections, spread over a second
    admission              how often connections may fail before the port rests
    refusal_log            lines in the log about clients that are not let in
    mqtt_clients           clients that speak MQTT, for which frames become packets and the other way round
    forwarded_clients      such clients whose durable session lives at another connection point
    direct_intake          the direct path from a device's single publication into the next batch
    system_topics          the cluster's figures that such clients find below $SYS
    turns                  whose frames are handled next, so that no client keeps the others waiting
    client_requests        which part handles which frame of a client
    peer_messages          which part handles which message of another slice
    view_changes           what a new view means to the parts, and a recovery
    authentication         who a client is, and the refusal of those who may not come in
    login                  from Hello to Welcome
    sessions               the numbers, queues and Welcome of new sessions

    publication_intake     from Publish to Acknowledged
    publisher_credit       how much each client may publish before it hears again
    publish_permissions    what a user may publish, and what is written into it
    books                  what became of all publications: matched, rejected, in flight, ...
    subscription_intake    from Subscribe to Done
    receive_permissions    the permission of its user, joined to each subscription
    shared_groups          subscriptions that several clients share, so that one of them gets each publication
    guard                  keeps from a client what it may not receive, while its permission changes
    context/               filters with `$names`, and how they all change when the client sets its context
    filter_task            from the text of a subscription or condition to its normal form
    filter_parsing         which filters are so costly that a worker process parses them
    filter_work            how much work filters may be
    filter_quota           how many bytes the filters of each user take
    changes                changes that the matchers have not confirmed, and what a recovery sends again
    forwarder              what goes to access points, in its order

    notification_intake    from Deliver to the clients' queues, and Delivered back to the exit point
    queue/                 what waits for one client, and what happens when that is too much
    notification_shares    splits a Deliver into each session's notifications
    notification_writer    from the queues to the sockets, as far as clients have credit
    valid/                 publications that are valid for a while, and how they are found
    initial_delivery       what is valid, to a new subscription, before what is published after it

    journal                what is written to the slot's file, and what waits until it is there
    durable/               one durable session: what it holds and is owed
    durable_sessions       durable sessions begin, get a connection, lose it, end
    mqtt_sessions          what a kept MQTT session stores besides: packet identifiers, and the will
    detached_publishers    publications in the name of a client without its connection, such as a will
    client_departure       a connection point that is to leave has its clients move first
    session_sender         ... and its durable sessions, which go to another connection point
    session_receiver       the other connection point's half of that

    session_totals         sums over all sessions, for the gauges
    client_names           the clients' ids, for the matched output
    folds                  what subscriptions with a rule remember (`cluster/folding/`), at work
    folded_subscription    the data of one such subscription
    fold_store             its state on disk, in a durable session
    fold_resumption        how it goes on after a crash or a move
    fold_moves             its state follows a client that moves, in a session that is not durable
    session_rules          what such a session keeps for that
    conditions/            defined conditions and shared rules: requests, those that run here, who gets their results
    filter_judge           whether a subscription can match what is published
    why                    what is known of one notification, for an operator who asks
    client_list            which clients there are and how they keep up, for an operator who asks
    user_usage             the rates of each user and the limits that hold it, for an operator who asks
"""
