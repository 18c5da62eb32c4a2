"""State that several parts of a connection point use. Each part receives only the objects that it needs.

clock         the current time
membership    this connection point's slot, and the current and next view
table         the connections and sessions
shared_rules  the subscribers of each shared rule
output        the instructions that the current event has produced
output_gate   holds back the effects of a change until it is on disk
counters      the counters that become metrics
"""
