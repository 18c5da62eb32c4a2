"""The services, which are clients of a cluster and run in processes of their own.

Each entry imports only those listed above it.

    links/     the process behind `kittiwake link`
    sinks/     the process that delivers to webhooks, Apprise, PostgreSQL and Kafka
    pipeline/  the process that runs the Spark pipeline, and exports its aggregates
    web/       the web server for the live map and the console
    ngsi/      the NGSI-v2 server
"""
