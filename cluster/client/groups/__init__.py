"""Worker groups in the SDK. `cluster/wire/groups.py` describes what a group is.

options    validates the arguments of `subscribe(group=...)`
partition  one connection to the durable session of one partition
member     renews the lease, opens and releases partitions, and merges their notifications
preview    lets a blocking reader take the next notifications without a thread switch
stream     the subscription that the application reads
"""
