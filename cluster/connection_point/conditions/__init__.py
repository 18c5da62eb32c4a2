"""The connection point's part in running conditions (`cluster/conditions/`).

requests   passes clients' requests about conditions and shared rules to the coordinator
running    runs the conditions whose durable session is stored here
edits      applies an edit to a running condition, which keeps its state
endings    ends the active alarms of a condition that was replaced or removed
"""
