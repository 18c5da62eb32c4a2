"""Moves clients and their state to other connection points, to even out the load or to leave the cluster.

The new connection point subscribes first, and the old one lets go after a view change, so no notification is missed.

    shedding           measures the load of the sessions, and chooses which to give away
    key_hints          finds the connection point that has a device's rule state
    client_moves       starts each move, with the protocol for its kind of session
    client_departure   empties a departing connection point, asks SDK clients to move, and obtains the view changes
    rule_moves         transfers the rule state of non-durable sessions
    successors         protects non-durable sessions from the recoveries around their moves
    session_sender     the protocol for durable sessions, which include persistent MQTT sessions
    session_receiver   its receiving side
    connection_sender  the protocol for clean MQTT sessions, whose receiving side is `endpoints/arrivals.py`
    release            separates an MQTT connection from its session, so that its socket can move
    moved_login        the login that travels with that socket

Some keys of a condition move by a protocol of their own (`rules/divisions.py`).
"""
