"""A matcher holds a share of the subscriptions, and finds the ones that match each publication.

machine              the state machine: matches batches, applies subscription changes, follows view changes
subscription_table   the matcher's subscriptions by key group, in their original encoding
divided              matches all parts of a divided condition or worker group as one subscription
transfer             copies key groups between matchers
pace                 how much time the copy and the removal of leftovers get
leftovers            subscriptions that the matcher no longer owns but has yet to remove
recent_attributes    samples attribute names and types, to warn about filters that cannot match
"""
