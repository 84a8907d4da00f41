"""The stores that the suite runs on. Each listens on loopback, and has its own credentials."""

import base64
import contextlib
import email.utils
import hmac
import http.client
import urllib.parse

import installs
import programs
import s3
from checks import require
from nodes import eventually, free_port
from workspace import TIMEOUT

AZURITE = "azurite@3.37.0"
TOKEN = "a-session-token"


class SeaweedFs:
    """An S3 server."""

    scheme, bucket = "s3", s3.BUCKET
    endpoint_variable, missing_bucket = "AWS_ENDPOINT_URL", "NoSuchBucket"
    wrong_secret = "a-wrong-secret"
    secrets = [s3.SECRET, wrong_secret, TOKEN, "Signature="]
    # The name, the variables and the cause in the refusal.
    wrong_credentials = [
        ("secret", {"AWS_SECRET_ACCESS_KEY": wrong_secret}, "SignatureDoesNotMatch"),
        ("key", {"AWS_ACCESS_KEY_ID": "stranger"}, "InvalidAccessKeyId"),
        ("token", {"AWS_SECRET_ACCESS_KEY": wrong_secret, "AWS_SESSION_TOKEN": TOKEN}, "InvalidAccessKeyId"),
    ]

    def __init__(self, stage):
        self.client = s3.start_store(stage, installs.seaweedfs())
        self.port = urllib.parse.urlsplit(stage.environment[self.endpoint_variable]).port


class Azurite:
    """Microsoft's emulator of Azure Blob Storage."""

    scheme, bucket, account = "az", "backups", "quipu"
    endpoint_variable, missing_bucket = "AZURITE_BLOB_STORAGE_URL", "ContainerNotFound"
    key, wrong_key = (base64.b64encode(it).decode() for it in [b"the-right-key", b"a-wrong-key"])
    secrets = [key, wrong_key, "SharedKey "]
    wrong_credentials = [("key", {"AZURE_STORAGE_ACCOUNT_KEY": wrong_key}, "AuthorizationFailure")]

    def __init__(self, stage):
        self.port = free_port()
        stage.environment |= {
            "AZURITE_ACCOUNTS": f"{self.account}:{self.key}",
            "AZURE_STORAGE_USE_EMULATOR": "true",
            "AZURE_STORAGE_ACCOUNT_NAME": self.account,
            "AZURE_STORAGE_ACCOUNT_KEY": self.key,
            self.endpoint_variable: f"http://127.0.0.1:{self.port}",
        }
        (stage.directory / "store").mkdir()
        options = ["--blobHost=127.0.0.1", f"--blobPort={self.port}", "--location=store", "--disableTelemetry", "--silent"]
        server = stage.start("store", install_azurite(), "--skipApiVersionCheck", *options)

        def has_container():
            require(server.poll() is None, stage.log(server))
            with contextlib.suppress(OSError):
                return self.create_container()

        eventually(has_container, "Azurite did not start", TIMEOUT)

    def create_container(self):
        path = f"/{self.account}/{self.bucket}"
        headers = {"x-ms-date": email.utils.formatdate(usegmt=True), "x-ms-version": "2023-11-03"}
        # The request has none of the eleven standard headers that a signature covers.
        lines = ["PUT", *[""] * 11, *(f"{name}:{it}" for name, it in headers.items()), f"/{self.account}{path}", "restype:container"]
        signature = base64.b64encode(hmac.digest(base64.b64decode(self.key), "\n".join(lines).encode(), "sha256")).decode()
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT)) as connection:
            connection.request("PUT", f"{path}?restype=container", headers=headers | {"authorization": f"SharedKey {self.account}:{signature}"})
            answer = connection.getresponse()
            require(answer.status == 201, answer.read())
        return True


def install_azurite():
    folder = programs.CACHE / AZURITE
    if not (folder / "complete").exists():
        folder.mkdir(parents=True, exist_ok=True)
        programs.sh("npm", "install", "--silent", "--no-audit", "--no-fund", "--ignore-scripts", "--prefix", folder, AZURITE)
        (folder / "complete").touch()
    return folder / "node_modules/.bin/azurite-blob"


STORES = {"s3": SeaweedFs, "azure": Azurite}
