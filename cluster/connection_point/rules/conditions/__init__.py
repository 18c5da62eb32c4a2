"""A connection point's part in defined conditions (`cluster/conditions/`). In reading order:

requests   clients define, remove and list conditions, and subscribe with shared rules: the coordinator decides
running    the conditions whose durable session lives here, each with a connection that has no socket
audience   which subscriptions get a result that they match
"""
