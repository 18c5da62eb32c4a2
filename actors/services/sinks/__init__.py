"""Sinks: durable clients of the cluster that deliver notifications to webhooks and other destinations.

consumer    the loop that reads a durable session, writes to a destination, retries and acknowledges
urls        which URLs and addresses a webhook may reach
http_pool   persistent HTTP connections
sender      sends one HTTP request, and classifies the response
messages    a notification's id, values and text
files       reads secrets
alarms      recognises the starts and ends of alarms, and looks up the active ones
muting      holds back muted alarms
webhook, apprise, alertmanager, postgres, kafka
            the destinations; each is imported only if a sink needs its library
postgres_table, postgres_ledger, postgres_overlap
            prepare a sink's tables, and record which notifications it has written
sink        one queue of a sink: its client, subscription and destination
queues      all queues of a sink, and the change of their number
example     sends one example to a destination
__main__    the process that runs all sinks, and its children for the sinks with several processes
supervisor  starts that process, and restarts it with reloaded settings
"""
