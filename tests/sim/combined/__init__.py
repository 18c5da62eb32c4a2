"""A seeded simulation of features in combination: MQTT and SDK clients, wills, retained messages, rate limits, tokens,
roles that change, and durable readers that stop early. In reading order:

roles       the roles, with a plain model of what each allows, and their history in a run
messages    what publishers send, honest and forged
ledger      the two invariants: safety at each delivery, liveness at the end
network     the cluster's state machines, sockets and an event loop on a simulated clock
devices     MQTT publishers and subscribers
programs    publishers and durable readers that use the SDK's `Client`
splitting   messages with several readings, and their invariants
scenario    one run: who takes part, and which faults occur
mutants     faults in the product that the simulation must find
command     the command line
"""
