"""The source of `../kernels.bc`, in Python for numba.

A broker runs the bitcode, and imports only the constants in `layout`, `entries`, `programs` and `outcomes` from here.
Read `layout` first. `m` is always the address of the index's memory, and a `place` is usually an index within a block.

Adding subscriptions:
    packing           parses an encoded normal form
    outcomes          the parser's result codes
    inputs            the parser's output opcodes
    records           stores and evaluates conjunctions
    filing            chooses a conjunction's cluster
    edit              adds and removes subscriptions

Matching:
    walk              parses publications
    entries           the parser's value kinds and error codes
    setting           marks the predicates that a publication makes true
    calculating       calculates values such as `temp - setpoint`
    programs          the format of those calculations
    search            the main loop
    blocks            searches a cluster for one publication
    groups            searches a cluster for 16 publications at once
    costs             estimates the time that a match has taken
    owned             drops hits of key groups that another matcher owns
    answering         writes the result columns

Data structures:
    tiles             clusters: R-trees of conjunctions with a common key
    predicates        interned attributes and predicates
    strings           string comparison and pattern matching
    conditions        the encoding of string patterns and ranges
    order             keeps subscriptions sorted by client and id
    numbers           allocates stable ids
    table             incrementally resized hash tables
    pool              a compacting block allocator
    layout            the regions of the memory mapping
    structures        field offsets and type codes
    machine           LLVM intrinsics that numba lacks

Compilation:
    compiled          the numba decorator
    entry_points      the compiled functions that Python calls
    generate          compiles them to `kernels.bc`
"""
