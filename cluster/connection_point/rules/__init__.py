"""Runs subscription rules and named conditions in a connection point. The rule logic itself is in `cluster/rules/`.

runner           feeds matches to rules, drives their clock, and queues their results
rule_budgets     limits the keys and memory of rules
lifetimes        ends the subscriptions whose lifetime is over
rule_past        runs a rule on stored publications
result_chunks    encodes results as notifications
retirement       deletes a device's state from rules
rule_store       persists the rule state of durable sessions
rule_resumption  restores rule state after a crash or a migration
forwarders       asks gateways and links for the progress that timers wait for
wait_allowance   the extra time for readings that wait inside the broker
skip_notices     counts and reports the readings that rules skip
audience         decides which matching subscriptions receive a condition's result
"""
