"""Worker groups in the SDK. `cluster/wire/groups.py` describes what a group is.

options    validates the arguments of `subscribe(group=...)`
partition  one connection to the durable session of one partition
member     renews the lease, opens and releases partitions, and merges their notifications
stream     the subscription that the application reads
"""
