"""Configures an output in object storage."""

import contextlib
import threading
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
import yaml


@pytest.fixture(autouse=True)
def no_ambient_credentials(monkeypatch):
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_PROFILE"):
        monkeypatch.delenv(name, raising=False)


def config_file(folder, endpoint, access_key="key", secret_key="secret", **more):
    keys = f"[default]\naws_access_key_id = {access_key}\naws_secret_access_key = {secret_key}\n"
    (folder / "s3.ini").write_text(keys)
    output = {"path": f"s3://city/{uuid.uuid4().hex}", "endpoint": endpoint, "region": "us-east-1"}
    document = {"data_directory": "data", "output": output | {"credentials_file": "s3.ini", "all": True}, **more}
    (folder / "city.yaml").write_text(yaml.safe_dump(document))
    return str(folder / "city.yaml")


@contextlib.contextmanager
def read_only_bucket(monkeypatch):
    """Serve an empty bucket that refuses writes. Yield its endpoint, and the list of the requests' kinds."""
    requests = []

    class Handler(BaseHTTPRequestHandler):
        def answer(self):
            kind = "LIST" if "list-type" in self.path else self.command
            requests.append(kind)
            status, body = {
                "LIST": (200, b"<ListBucketResult><KeyCount>0</KeyCount></ListBucketResult>"),
                "HEAD": (404, b""),
            }.get(kind, (403, b"<Error><Code>AccessDenied</Code></Error>"))
            self.send_response(status)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        do_HEAD = do_GET = do_PUT = do_POST = answer

        def log_message(self, *_):
            pass

    keys = {"AWS_ACCESS_KEY_ID": "key", "AWS_SECRET_ACCESS_KEY": "secret", "AWS_EC2_METADATA_DISABLED": "true"}
    for name, value in keys.items():
        monkeypatch.setenv(name, value)
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}", requests
        finally:
            server.shutdown()
