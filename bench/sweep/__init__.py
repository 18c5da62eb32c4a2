"""Capacity by cluster size: how many publications a second each size carries, and which layer limits it.

    python -m bench.sweep --workload geofence --sizes 1-1-1-1 1-1-8-1 1-1-8x1-1 8-8-8-8 --json

A size is connection points, access points, matchers and exit points. A plain third number is copies of one partition;
`PxC` is P partitions with C copies. 64 publishers send frames of 256 publications to 16 subscribers, which share
100,000 subscriptions. Clients are spread evenly over the connection points. The subscriptions are put straight into
the matchers' indexes, so the cost of subscribing is not measured. There is no matched output.

There are two methods:

    projected  The real state machines run in one process, with 1,024 publications in flight. Each slice is charged the
               processor time of its events, including encoding and decoding. Capacity is one divided by the busiest
               slice's time for a publication. It is a ceiling for one core a slice, without sockets.
    processes  Each slice is a process with its real shell and sockets, without Ray. The publishers keep the cluster
               saturated, and the rate of acknowledgements is measured. With too few cores each slice is throttled to
               the same share of one (`bench/throttle.py`), and the rate is divided by that share. A result counts only
               if the busiest slice has used its share (`saturated`); otherwise the machine or the load was the limit.
               Ticks and heartbeats are not slowed down, so a small share understates capacity.

The default is `processes` if the machine has a core for each slice, and `projected` otherwise.

All sizes are started first. They then take turns, one round each, so that a busy minute affects them alike. The first
round warms up; the others give the median and range. After every round each subscriber's notifications are compared
with a brute-force scan of the filters: order, subscriptions and payloads.

Speed-up S is relative to the first size, and p is the greatest factor by which a layer has grown: 8 for both 1-1-8-1
and 8-8-8-8. Efficiency is S / p, and the Karp-Flatt serial fraction is (1/S - 1/p) / (1 - 1/p). `--plot` draws figures
7 to 12 of the E-SilboPS paper; give several `--subscriptions` for it. `--baseline DIR` measures another checkout in the
same turns. If that checkout has no matcher copies, a plain third number is partitions.

    size       the notation of sizes
    load       filters, publications and the expected hits
    clients    publishers and subscribers without sockets, and the check of their deliveries
    trial      what both methods share: the configuration, filling the indexes, the result of a round
    projected, processes  the methods
    worker     a process for each size, which imports the broker from any checkout
    report, plot  the table and the figures

A worker's modules may use only those parts of the broker that a baseline has too.
"""
