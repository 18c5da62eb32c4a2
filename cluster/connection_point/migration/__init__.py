"""Moves clients and their state to other connection points, to even out the load or to leave the cluster.

Start with `handover.py`, which has the protocol for every kind of state.

    shedding           measures the load of the sessions, and chooses which to give away
    cross_section      takes the same fraction of each kind of session
    client_moves       decides whether a client can move, and begins its handover
    client_departure   asks SDK clients to move, and reports to the coordinator when none is left
    handover           the sequence of a move at the donor
    barrier            the view changes that flush the notifications in flight
    moving_messages    sends each queued message to a receiver once, for all durable sessions
    durable_cargo      what moves with a durable session
    divisions          what moves when some keys of a condition become a new part
    session_receiver   the receiver of both
    memory_cargo       what moves with a clean MQTT session or an ordinary SDK session
    memory_receiver    their receiver; `endpoints/arrivals.py` opens the MQTT session, and joins it to its socket
    release            separates an MQTT connection from its session, so that its socket can move
    moved_login        the login that travels with that socket
"""
