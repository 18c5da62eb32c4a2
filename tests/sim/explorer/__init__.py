"""The explorer: runs every operation against every state of a client, and enumerates the faults. In reading order:

schedule    one run's choices, and the command that repeats it
operations  what the cluster does
machines    the machines of a drain
states      what the clients do meanwhile; they are in `sdk`, `mqtt`, `members`, `wills`, `widening` and `services`
accounts    what each client is owed, and the exceptions that the manual lists
network     the swarm's network, with sockets that fill and a power supply that fails
steps       the moments at which a fault can happen
faults      crashes, restarts of the whole cluster, and reloads of the users
site        one cluster with its traffic
passes      which schedules run
search      runs them, and shortens those that fail
mutants     faults in the product that the explorer must find
promises    the mutants of each guarantee, each with a schedule that finds it
"""
