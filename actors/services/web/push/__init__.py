"""Sends the map's alarms to visitors' phones by Web Push. See docs/how-to/notify-phones.md.

routes     the requests with which a browser registers, and the files that make the map installable
runner     reads the conditions' results from a durable session, and reports its health as the sink `web.push`
outbox     delivers each alarm to each phone, with retries
allowance  limits floods, so that the most severe alarms still pass
services   distinguishes a push service's failures from a phone's, and pauses a host that throttles
audience   decides which phones get an alarm, and words their messages
places     finds where an alarm is on the map of a phone's owner
records    stores the phones, and the alarms that they have yet to get
listing    lists and deletes phones for the command line
protocol   encrypts, signs and posts one message
"""
