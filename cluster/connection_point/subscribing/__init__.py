"""Handles subscription requests, from the client's frame to the matchers' confirmation.

subscription_intake  opens and closes subscriptions
subscription_checks  validates a request, and finds the warning for its reply
receive_permissions  applies each user's receive permission to their filters
filter_parsing       runs the tasks of `filters/filter_task.py` inline or in a worker process
filter_work          rate-limits the CPU time for filters
filter_checker       checks a filter against recently published attributes
context/             filters with context variables (`$name`)
"""
