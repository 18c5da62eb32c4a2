"""What a connection point sends to the other layers, so that they can route publications to its clients.

forwarder      batches publications and subscription changes for the access points
changes        tracks changes until the matchers confirm them, and resends them in a recovery
shared_groups  group membership and deduplication for shared subscriptions
client_names   sends client ids to the exit points, for the matched output
"""
