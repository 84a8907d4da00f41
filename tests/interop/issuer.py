"""A small identity provider. It serves its keys and signs tokens over HTTPS."""

import base64
import http.server
import json
import ssl
import subprocess
import threading
import time

AUDIENCE = "quipu"
TOKEN_SECONDS = 3600


def encode(data):
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def openssl(*arguments, data=b""):
    return subprocess.run(["openssl", *arguments], input=data, capture_output=True, check=True).stdout


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.respond({"keys": [self.server.public_key]})

    def do_POST(self):
        """Grants a token to any client id. The path names the kind of token."""
        self.rfile.read(int(self.headers["Content-Length"]))
        user = base64.b64decode(self.headers["Authorization"].split()[1]).decode().split(":")[0]
        token = self.server.token(user, self.path.lstrip("/"))
        self.respond({"access_token": token, "token_type": "Bearer", "expires_in": TOKEN_SECONDS})

    def respond(self, document):
        body = json.dumps(document).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


class Issuer(http.server.ThreadingHTTPServer):
    """The provider. `certs` is a directory with node.crt and node.key."""

    request_queue_size = 128

    def __init__(self, certs):
        self.key = certs / "signing.key"
        self.key.write_bytes(openssl("genrsa", "2048"))
        modulus = openssl("rsa", "-in", self.key, "-noout", "-modulus").decode().split("=")[1]
        self.public_key = {"kty": "RSA", "kid": "1", "alg": "RS256", "n": encode(bytes.fromhex(modulus)), "e": "AQAB"}
        super().__init__(("127.0.0.1", 0), Handler)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(certs / "node.crt", certs / "node.key")
        self.socket = context.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)
        self.url = f"https://127.0.0.1:{self.server_port}"
        self.flags = ["--oidc-issuer", self.url, "--oidc-audience", AUDIENCE, "--oidc-keys", f"{self.url}/keys"]
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def token(self, user, kind):
        """Returns a token that is `valid`, `expired`, `forged` or `malformed`."""
        issued = int(time.time()) - (2 * TOKEN_SECONDS if kind == "expired" else 0)
        claims = {"iss": self.url, "aud": AUDIENCE, "sub": user, "iat": issued, "exp": issued + TOKEN_SECONDS}
        text = ".".join(encode(json.dumps(part).encode()) for part in [{"alg": "RS256", "kid": "1"}, claims])
        signature = openssl("dgst", "-sha256", "-sign", self.key, data=b"" if kind == "forged" else text.encode())
        return "malformed" if kind == "malformed" else f"{text}.{encode(signature)}"

    def close(self):
        self.shutdown()
        self.server_close()
