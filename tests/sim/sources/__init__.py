"""Sources that sleep, on the real SDK and state machines, with crashes, scaling, slow links and silent connections.

    safety     After `awake()` has returned, no source withholds a reading that the subscription matches.
    liveness   Those readings arrive. At rest, a source is wanted exactly if a reading of it matches a subscription.

The oracle evaluates the filters on a grid of readings, and shares no code with the overlap test.

    scenario   one run, and its faults
    clients    sensors, subscribers and an MQTT device
    mutants    faults in the product that the simulation must find
"""
