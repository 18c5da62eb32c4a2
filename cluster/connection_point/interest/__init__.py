"""Tracks which sources are wanted by a subscription, so that the others can sleep.

Interest is computed at the connection points, away from the path of publications. The connection point with a source's
connection announces the source to all connection points. Each compares it with its own clients' subscriptions, and
answers whenever the result changes. The source gets the union of the answers.

Unknown means wanted:

* A source is wanted until every connection point has answered.
* Wider interest is sent at once. Narrower interest is sent after 5 s, and after a sync with all connection points. A
  subscription that moves is opened at its new place first, so the sync finds it in at least one place.
* The answers of a restarted connection point stand until it has restored its durable sessions and answered again.
* A source follows an answer only under a lease (`client/core/sources.py`), which is not renewed during a recovery.

    tracker        `InterestTracker`: dispatches frames and messages, and schedules the work of the other parts
    peers          the other connection points, and the sync with them
    own_sources    the sources of this connection point's clients, and the interest that each has been sent
    roles          validates an announcement, and applies the user's role to it
    known_sources  all sources of the cluster, and this connection point's answer for each
    wishes         the distinct filters of this connection point's subscriptions
    placements     the reports for which gateways send summaries instead of readings
    awake          waits until the sources that a subscription wants have stopped sleeping
"""
