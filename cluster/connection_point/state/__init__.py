"""State that several parts of a connection point use. Each part receives only the objects that it needs.

clock                the current time
membership           this connection point's slot, and the current and next view
table                the connections and sessions
prefix_index         the sessions of a bulk deletion, in the order of their client ids
shared_rules         the subscribers of each shared rule
output               the instructions that the current event has produced
output_gate          holds back the effects of a change until it is on disk
counters             the counters that become metrics
resident_sessions    the durable sessions of one connection point
records              the data classes for connections and sessions, whose fields hold the classes below
endpoint             the interface to every kind of client, in frames
filter_texts         recovers a subscription's filter as its author wrote it
traces               records what one client sends and receives
trace_buffer         the entries of one trace
publish_permissions  a session's refused publications, and the check that refuses them
whole_messages       withholds a message that is not split from a session that may not see all of its readings
withheld             counts and logs those messages
rule_subscription    one subscription's rule state and backlog
replay               the position, buffers and stored form of a subscription with `since`
lag                  the measurement of a subscriber that has a backlog
arrival              the buffer of a session without a disk that is moving here
"""
