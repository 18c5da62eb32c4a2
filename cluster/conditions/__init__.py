"""Conditions: named rules that the cluster runs itself, and whose results it publishes to any subscriber.

    definition   validates a condition, and builds the subscription that feeds it
    chains       validates conditions that consume other conditions' results
    publication  converts a result to a publication, with its replacing key and time to live
    asking       decides whether a subscriber's filter explicitly selects condition results
    parts        names the parts of a condition that is divided by key
    placement    validates a report that is placed on gateways
    runner       the internal client that runs one condition in a connection point
    instances    builds the publisher instance ids of results, which contain the generation
    alarms       identifies an alarm by its condition, typed key and kind
    mutes        decides which alarms a mute covers
    subjects     works out from a rule what its alarms are about
    recipients   works out which sinks receive a condition's alarms

The coordinator stores the definitions, and `connection_point/conditions/` hosts the runners. See
docs/reference/conditions.md.
"""
