"""The explorer: runs every operation against every state of a client, and enumerates the faults. In reading order:

schedule    one run's choices, and the command that repeats it
operations  what the cluster does
machines    the machines of a drain
states      what the clients are doing meanwhile; they are in `sdk`, `mqtt` and `services`
accounts    what each client is owed, and the exceptions that the manual lists
site        one cluster with its traffic, on the swarm's network
search      the passes, which choose the held lanes and the crashes
mutants     faults in the product that the passes must find
"""
