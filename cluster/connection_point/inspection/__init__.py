"""Read-only queries for operators and metrics.

why               traces one subscription or publication
client_list       lists clients with their backlog and rates
user_usage        lists each user's usage and the limits that it has reached
session_totals    sums over all sessions, for the gauges
slowdown          names what is slowing the publishers
payers            remembers who has lost messages to a shared limit
limit_watch       warns before a limit is reached
"""
