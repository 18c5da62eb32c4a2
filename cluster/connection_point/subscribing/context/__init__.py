"""Subscriptions whose filters use context variables (`$name`), which follow the values that their client sets.

    switching  handles SetContext, switching all of a client's subscriptions atomically
    barrier    detects when every matcher has processed the publications that were in flight

The matchers know nothing about contexts. They index a superset of the exact filter (`filters/context_filters.py`).
"""
