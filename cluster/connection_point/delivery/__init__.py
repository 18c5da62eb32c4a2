"""Delivery of notifications from the exit points to the clients.

Files:

    notification_intake    deduplicates and filters incoming notifications, and queues them
    notification_shares    splits a Deliver message by session
    split_messages         gives MQTT subscribers the original of a split message in place of its readings
    run_tokens             acknowledges runs to the exit points, or withholds that as backpressure
    queue/                 the per-client queue and its overflow policies
    notification_writer    sends queued notifications within each client's credit
    drop_reports           reports dropped notifications to the client
    guard                  enforces a changed permission until the matchers have caught up
    shared_groups          group membership and deduplication for shared subscriptions
    client_names           sends client ids to the exit points, for the matched output
"""
