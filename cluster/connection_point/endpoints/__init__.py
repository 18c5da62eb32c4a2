"""The endpoints, which turn each kind of client's input into frames for `client_requests.py`."""
