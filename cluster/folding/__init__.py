"""State behind a subscription: alarms that last, silence, the first ten, one message a period, means of a district.

A *fold* takes what matches a subscription's filter and decides what its subscriber is told. It keeps a *row* for each
key. Connection points use it; here is neither clock, socket nor thread. In reading order:

    lexer              text of a rule -> tokens, times among them
    expression         what conditions and values are made of
    expression_parser  tokens -> expression
    printer            expression -> text
    query              one rule with its options, and what goes together
    query_parser       text -> query
    subscription       text of a subscription -> filter and query
    keywords           keywords of `subscribe()` -> query
    keys               `per`: to which row a reading belongs

    rows               what a fold is given, keeps and tells; limits; what the rules have in common
    windows            sums, means and extremes of the last while
    compiled           expressions as functions, and what a row remembers for them
    condition          when, until, lasting, ended_for
    silence            silent, expect
    top                top, by, within, distinct
    quota              at_most
    periods            every, latest, urgent
    only               only
    report             show
    fold               rows, timers, the clock, and what is told
    records            a fold on disk, and what a reading changes there
"""
