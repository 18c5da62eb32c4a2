"""Creates, restores and ends durable sessions. The session itself is in `durable/`.

durable_sessions   creates, restores, attaches, detaches and ends them
deadlines          which of them to check for expiry in each second
expected_readers   whether a queue without a connection makes publishers wait
queue_budget       makes the largest queues pay at the limit that all share
groups             relays the heartbeats of worker groups, whose partitions are durable sessions
retiring           finds out when a sink's replaced queue may end
operator_requests  resends dead letters, passes on a resized sink's marks, and ends the sessions of removed sinks
"""
