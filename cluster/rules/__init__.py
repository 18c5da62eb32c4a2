"""Stateful rules on a subscription: alarms, silence detection, top k, rate limits, batching and aggregates.

A rule consumes the publications that match the subscription's filter, and emits results to the subscriber. A running
rule is a `RunningRule`, and its state for one key is a *row*. Rules run in connection points; this package does no I/O.
See docs/reference/rules.md for the language.

    durations          reads and writes durations
    expression         the functions that rules add to expressions
    expression_parser  parses expressions
    spans              the lengths of windows and periods, and calendar periods in a time zone
    parsed             a parsed rule, and the validation of its options
    parser             parses a rule's text
    subscription       splits a subscription into filter and rule
    keywords           builds a rule from the keyword arguments of `subscribe()`
    hints              finds expressions that can never be true
    keys               computes grouping keys (`per`)
    bucket_homes       assigns the hash buckets of keys to connection points

    outages            the recent outages, which timers do not count
    rows               `RuleType`, and its inputs, results and limits
    counters           the steps and strays of a counter
    counter_steps      adds up a counter's steps, one value at a time
    windows            sliding windows and other accumulators
    compiled           compiles expressions to functions
    condition          the `when` rule
    zone_alarm         the `when` rule with `in_zone`
    silence            the `silent` rule
    top                the `top` rule
    quota              the `at_most` rule
    periods            the `every` rule
    only               the `only` rule
    report             the `show` rule
    summary            the partial aggregates that a gateway sends for a report
    kinds              chooses among these rules
    needs              the attributes, types and order that a rule needs from its readings
    cost               limits what one user's filters and rules compute
    skips              counts the readings that a rule skips, by reason
    table              holds a rule's rows, and charges them to a memory budget
    clocks             the clock of one key, and the detection of steps of the broker's clock
    event_time         runs a rule on the readings' own timestamps, with one watermark per key
    forwarded          runs a rule on readings that a gateway or link delivers late
    gateways           keeps a report's periods open for the backlogs of gateways
    side_messages      decides whether an alarm uses a will or a message on a side topic
    saved_state        the stored form of a rule's state
    running            runs a rule: keys, timers and the clock
    carrying           converts an alarm's state for an edited rule
    trial              runs a rule on recorded readings, without a cluster
    records            persists rule state incrementally
"""
