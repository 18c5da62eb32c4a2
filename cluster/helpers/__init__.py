"""Small helpers that several packages share.

    clock           a wall clock that ignores temporary jumps
    deadlines       when a state machine needs its next Tick
    duration        parses durations
    units           the units of settings: durations, sizes and percentages
    timestamps      parses and formats timestamps
    repeated_hour   resolves local times in the hour that repeats when daylight saving time ends
    quantities      formats sizes, durations and counts
    log_once        logs a hint once per process
    turns           splits long work on an event loop into turns
    part_budget     how much of a batch a slice handles at once
    empty           shared empty containers, which save memory per client
    fast_paths      the switch with which tests turn off the fast paths
    loopback        recognises loopback and wildcard addresses
    tls             TLS settings that accept the same peers on every build of Python
    text_files      decodes the files that users bring
    yaml_lines      parses YAML, and records line numbers
    files           replaces local files atomically
    installation    the names and folders of Kittiwake's modules, in a checkout or a wheel
    resources       the cores and memory that this process may use

Import each from its module, so that a client does not load PyYAML.
"""
