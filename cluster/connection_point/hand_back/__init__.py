"""Passes the messages of a member that leaves a shared subscription to the other members of its group.

A member *leaves* when it unsubscribes or its session ends. Its connection point, the *holder*, hands back what the
member had not been sent, what it had been sent with QoS 1 and not acknowledged, and what still arrives for it. It never
hands back a message whose QoS 2 delivery has begun [4.8.2-5], or that the member has refused [4.8.2-6].

The guarantee: each such message is queued for one member, at any connection point, whose filter and permission match
it. It is deleted, and counted, only if the group has no such member. That holds if further members leave, and during
view changes, moves and recoveries. The message can follow newer ones.

    leavers   collects the messages of a member that leaves, and remembers the member for those still in flight
    holder    stores them, finds the group's members, and offers the messages until they are taken
    choice    picks the member for each message
    takers    lists this connection point's members, and queues the offered messages

What a crash costs:

    the crash of                                   costs
    --------------------------------------------   ----------------------------------------------------------------
    a clean member's connection point              that member's queued and unacknowledged messages, which exist
                                                   only in its memory; the same until its hand-back is on disk
    a persistent member's connection point         nothing: the hand-back is stored together with the session's end
    the holder or the taker, during an offer       a repeat of the offered messages, also with QoS 2
    any other process                              nothing

The hard case is a member that ends while it moves. The receiver's copy of the session gets the same messages as the
member until the donor has removed the subscription, and is the only one to get those that follow. The copy cannot tell
the two kinds apart. Nor can the donor of a clean session tell whether its socket, which carries the queue, will arrive.
So an abandoned copy, and each such donor, hands back the messages that were published with QoS 1, which may be
repeated. The holder discards them if it finds that the member still exists. A failed move can lose any others.
"""
