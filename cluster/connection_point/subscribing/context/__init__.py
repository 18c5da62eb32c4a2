"""Subscriptions whose filters use context variables (`$name`), which follow the values that their client sets.

    filters    one client's filters: the padded form for the matchers, and the exact check of their matches
    switching  handles SetContext, switching all of a client's subscriptions atomically
    barrier    detects when every matcher has processed the publications that were in flight

The matchers know nothing about contexts. They index ordinary normal forms, which match a superset of the exact filter.
"""
