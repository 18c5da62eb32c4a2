"""Delivery of notifications from the exit points to the clients.

notification_intake  deduplicates and filters incoming notifications, and queues them
deliver_cost         chooses how much of a costly Deliver message is handled at once
notification_shares  splits a Deliver message by session
equal_shares         groups the sessions that get the same notifications
split_messages       gives MQTT subscribers the original of a split message in place of its readings
run_tokens           acknowledges runs to the exit points, or withholds that as backpressure
prompt_subscribers   decides whether a backlog is the subscriber's fault, or whether its publishers must wait
received_publishers  records which publishers a lagging subscriber receives, so that only they miss their turns
notification_writer  sends queued notifications within each client's credit
write_budget         bounds what one round writes and what the write buffers hold; clients wait in turn
initial_delivery     writes a new subscription's retained messages to the client or its durable queue
older_values         moves what was matched before a subscription existed ahead of its retained messages
"""
