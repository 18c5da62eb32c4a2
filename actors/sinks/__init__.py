"""Sinks: durable clients of the cluster that deliver notifications to webhooks, Apprise, PostgreSQL and Kafka.

consumer    the loop that reads a durable session, writes to a destination, retries and acknowledges
urls        which URLs and addresses a webhook may reach
sender      sends one HTTP request, and classifies the response
"""
