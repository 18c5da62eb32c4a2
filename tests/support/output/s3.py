"""Configures an output in object storage."""

import uuid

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
