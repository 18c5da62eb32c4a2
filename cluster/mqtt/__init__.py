"""MQTT 3.1.1 and 5: packets, and what its topics, payloads and subscriptions are in our terms. In reading order:

reasons      reason codes, and the error for a peer that breaks the protocol
packets      the fifteen packets as values
fields       integers, strings and binary data, out of bytes and into them
properties   the table of MQTT 5's properties, and the code that follows it
reader       what a connection received -> packets; the quick way for PUBLISH
decoding     the body of any other packet -> the packet
encoding     packets -> bytes
topics       topics and topic filters: their rules, and both as attributes and filters
payloads     topic and payload -> attributes, and back
subscription_text    the text of a subscription, which may hold a filter on the content

connection   one client: its packets <-> the frames that a connection point knows; it uses
link         what goes to either side, and what both have agreed on
publishing   PUBLISH -> Publish, and acknowledgements back
plain_reading        the usual PUBLISH of a device -> a publication, at less cost
receipts     QoS 2 from the client, over the connections of a kept session
subscribing  SUBSCRIBE -> Subscribe, and answers back
portions     how much text of subscriptions is read before other clients have their turn
delivering   Notify -> PUBLISH
plain_delivery       the same for the usual notifications, at less cost
rule_results the message for what a subscription's rule tells
system_messages      the broker's own figures below $SYS
exchanges    PUBLISH on its way to the client, its acknowledgements, and both over the connections of a kept session
"""
