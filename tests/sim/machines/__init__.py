"""A seeded simulation of a cluster on three machines with a store, in which whole machines die or are cut off.

A process that is cut off keeps running beside its replacement, and a second coordinator beside the first. The slices,
the coordinator, the connection points' fence and the lease are the product's classes. Ray, the lanes and the store are
models. In reading order:

store       the store's rows, with their owners and the lease
processes   the shell around each slice and coordinator
site        the machines, the network between them, Ray and a load balancer
clients     SDK and MQTT clients, and what each must receive
scenario    one run: the faults, and the checks at its end
cuts        the enumeration of partial faults, in which the machines stay alive
mutants     missing fences and rules that the simulation must find
"""
