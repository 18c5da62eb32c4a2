"""The exit point merges the matchers' results, and releases each publication once, in its publisher's order.

machine        the state machine: ordering, deduplication and view changes
shares         combines the small batches of several access points, and divides large ones
shared_groups  picks one member of each shared subscription
deliveries     builds one Deliver message per connection point
join           merges the matchers' results with numpy
small_join     the same in plain Python, for small batches
settlement     acknowledges delivered runs
rounds         acknowledges a round of device readings as one unit
handover       moves publishers between exit points in a view change
written        writes released publications to the matched output exactly once
originals      attaches each split message to its first reading, for the matched output
release_clock  stamps its rows, so that they have an order across logs
cuts           commits the matched output for subscriptions that read it
marks          each publisher's watermark in the matched output
matched        decodes the records of the matched output into rows
"""
