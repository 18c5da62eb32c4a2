"""The client's side of the protocol, without sockets, clocks or tasks.

protocol       the state machine: bytes in, outcomes and bytes out
outcomes       the events that it returns
backoff        the delay before the next connection attempt
publishing     sequence numbers, the publish window and retransmission
reservation    the part of the publish window in which other threads number publications
attributes     validation and encoding of a publication
models         conversion from and to dataclasses, msgspec Structs and pydantic models
tables         encoding of pandas, Polars and Arrow tables
requests       subscriptions and pending requests, restored after a reconnect
held           durable subscriptions that wait to be resumed
lifetime       the lifetime in the text of a subscription
sources        announcements, the interest in them, and its lease
delivery       dispatch of notifications to inboxes, and receive credit
notification   the notification object that applications receive
inbox          the queue of one stream
columns        decoding of Notify frames
positions      acknowledgements in a durable session
unsettled      the owner of a durable session's notifications until they are finished
served         deduplication of retained messages
unread         detection of streams that are not being read
move           draining the old connection during a migration
"""
