"""Wire formats, and reliable ordered delivery between processes.

frames        the protocol between clients and connection points
content       the opaque payload and MQTT properties that a publication carries beside its attributes
split         an MQTT message together with the readings into which it is split
compression   the compressed Publish frames of a connection
origin        where a publication that a link has forwarded was first published
reserved      the attribute names that clients may not publish
results       how the result of a defined condition is encoded as attributes
retention     how an uplink learns that a publication is retained or withdrawn
groups        the names and policies of a worker group's partitions
sink_queues   the names of a sink's durable sessions
dead_letters  the JSON lines of a dead-letter file
mqtt_state    the stored packet identifiers and will of a persistent MQTT session
proxy_header  the header in which a load balancer reports a client's address
client_hello  the key exchanges that a TLS client offers
codec         encoding, decoding and framing
pieces        a client's output in pieces, of which the large ones are shared with other clients
lane          the link between two processes, with sequence numbers, acknowledgements and retransmission
columns       arrays of integers packed into bytes
rounds        packing the readings of many devices into one run
parts         dividing a message that would take a slice too long
draws         the hash with which a publication selects a member of a group
sequences     sets of sequence numbers, and per-publisher watermarks for deduplication
"""
