"""Subscriptions whose filters have `$names`, and follow their client's context. In reading order:

    filters    one client's such filters: what the matchers hold of each, and the exact check of what they find
    switching  from SetContext to Done: all of a client's subscriptions change in one step
    barrier    tells when every matcher has handled the publications that were underway

The matchers know nothing of contexts. They hold ordinary normal forms, which let through at least what is wanted.
"""
