"""Small helpers that know nothing of brokers.

    clock       a wall clock that ignores temporary jumps
    duration    parses durations
    timestamps  parses and formats timestamps
    quantities  formats sizes, durations and counts
    timeouts    a timeout that also works in a cancelled task
    turns       splits long work on an event loop into turns
    empty       shared empty containers, which save memory per client
    loopback    recognises loopback and wildcard addresses
    yaml_lines  parses YAML, and records line numbers
    files       replaces local files atomically
    resources   the cores and memory that this process may use

Import each from its module, so that a client does not load PyYAML.
"""
