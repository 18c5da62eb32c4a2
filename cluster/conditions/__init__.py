"""Defined conditions: rules that belong to the cluster and publish what they find. In reading order:

    definition    checks a name, a filter and a rule; the subscription that a condition holds
    chains        conditions that take the results of others, and circles among them
    publication   a result as a publication: its attributes, what it replaces, how long it is valid
    asking        whether a subscriber's filter asks for a result
    runner        the client that runs one condition inside a connection point

`coordinator/conditions.py` keeps the list, and `connection_point/conditions/` connects runners and subscribers.
"""
