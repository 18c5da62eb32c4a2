"""Measure throughput for several cluster sizes, and find the layer that limits each.

    python -m bench.sweep --workload geofence --sizes 1-1-1-1 1-1-8-1 1-1-8x1-1 8-8-8-8 --json

A size lists the numbers of connection points, access points, matchers and exit points. A plain third number means
copies of one partition; `PxC` means P partitions with C copies each. By default, 64 publishers send frames of 256
publications to 16 subscribers, which have 100,000 subscriptions in total. Clients are spread evenly over the connection
points. Subscriptions are inserted directly into the indexes, and matched output is off.

    projected  The state machines run in one process, with 1,024 publications in flight. Capacity is the inverse of
               the busiest slice's CPU time per publication, including encoding and decoding. This is an upper bound
               for one core per slice, without sockets.
    processes  Each slice is a process with real sockets, without Ray. The sweep saturates the cluster and measures
               the acknowledgement rate. With too few cores, each slice is throttled to the same share of a core, and
               the rate is divided by that share. A result is valid only if the busiest slice used its share
               (`saturated`). Ticks and heartbeats are not slowed down, so a small share understates capacity.

The default method is `processes` if the machine has a core for each slice, and `projected` otherwise.

The rounds of all sizes are interleaved, so that background load affects them equally. The first round is a warm-up.
After every round, the order, subscriptions and payloads of all notifications are checked against a brute-force scan.

Speed-up S is relative to the first size, and p is the largest factor by which a layer has grown. Efficiency is S / p,
and the Karp-Flatt serial fraction is (1/S - 1/p) / (1 - 1/p). For `--plot`, give several `--subscriptions`.

`--baseline DIR` also measures another checkout, so code that runs in a worker may use only APIs that both checkouts
have. If the baseline has no matcher copies, a plain third number means partitions.
"""
