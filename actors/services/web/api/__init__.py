"""The HTTP API, which the web server offers under `/v1/` with `web.api: true`.

The API is a client of the cluster. It connects as the caller, so the cluster applies the caller's role and limits.

    routes       the table of routes, and the steps that all requests share
    forms        the parameters and responses of the routes
    openapi      generates the OpenAPI document from the table of routes
    logins       authenticates requests; `kittiwake ngsi` uses it too
    clients      the callers' connections to the cluster
    publishing   `/v1/publish`, `/v1/topics/` and the webhooks of LoRaWAN network servers
    receiving    `/v1/latest` and `/v1/events`
    current      which devices match a filter now
"""
