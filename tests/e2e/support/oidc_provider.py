"""A small OpenID Connect provider for tests. It needs Python's standard library and the openssl program.

  oidc_provider.py init DIR https://HOST:PORT   Creates a signing key and, for the API server, DIR/ca.crt and
                                                DIR/authentication.yaml (--authentication-config).
  oidc_provider.py serve DIR                    Listens on HOST:PORT until it is killed, and prints each request's path.
  oidc_provider.py token DIR [CLAIMS [HEADER]]  Prints an ID token. The JSON objects replace members of the default
                                                claims and header; null removes one. "alg" may be none, HS256, RS* or PS*.
  oidc_provider.py rotate DIR                   Replaces the signing key.

The client ID is `caravel`. /authorize redirects straight back with a code for jane@example.com in the group `dev`, which
authentication.yaml maps to the user `jane@example.com` and the group `oidc:dev`. /token takes a code once, with PKCE
(S256), or a refresh token once. Optional files, read at each request: DIR/secret is a client secret that /token requires,
and DIR/lifetime is the lifetime of ID tokens in seconds (default 600).
"""
import base64
import hashlib
import hmac
import ipaddress
import json
import secrets
import ssl
import subprocess
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, quote_plus, urlencode, urlsplit

CLIENT = "caravel"
Json = dict[str, Any]


def openssl(*arguments: str | Path, data: bytes = b"") -> bytes:
    return subprocess.run(["openssl", *arguments], input=data, capture_output=True, check=True).stdout


def encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def setting(home: Path, name: str, default: str = "") -> str:
    return (home / name).read_text().strip() if (home / name).exists() else default


def rotate(home: Path) -> None:
    kid = secrets.token_hex(8)
    openssl("genrsa", "-out", home / f"{kid}.key", "2048")
    modulus = openssl("rsa", "-in", home / f"{kid}.key", "-noout", "-modulus").decode().strip().split("=")[1]
    key = {"kty": "RSA", "use": "sig", "kid": kid, "n": encode(bytes.fromhex(modulus)), "e": "AQAB"}
    (home / "jwk.new").write_text(json.dumps(key))
    (home / "jwk.new").replace(home / "jwk")


def init(home: Path, issuer: str) -> None:
    home.mkdir(parents=True, exist_ok=True)
    host = urlsplit(issuer).hostname or ""
    try:
        name = f"IP:{ipaddress.ip_address(host)}"
    except ValueError:
        name = f"DNS:{host}"
    openssl("req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "2", "-subj", "/CN=provider",
            "-addext", f"subjectAltName={name}", "-keyout", home / "tls.key", "-out", home / "ca.crt")
    (home / "issuer").write_text(issuer)
    rotate(home)
    authenticator = {
        "issuer": {"url": issuer, "audiences": [CLIENT], "certificateAuthority": (home / "ca.crt").read_text()},
        "claimMappings": {"username": {"claim": "email", "prefix": ""}, "groups": {"claim": "groups", "prefix": "oidc:"}},
    }
    config = {"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration", "jwt": [authenticator]}
    (home / "authentication.yaml").write_text(json.dumps(config, indent=2))


def token(home: Path, claims: Json, header: Json) -> str:
    now, kid = int(time.time()), json.loads(setting(home, "jwk"))["kid"]
    header = {"alg": "RS256", "typ": "JWT", "kid": kid} | header
    claims = {"iss": setting(home, "issuer"), "aud": CLIENT, "sub": "1001", "iat": now, "jti": secrets.token_hex(8),
              "exp": now + int(setting(home, "lifetime", "600")), "email": "jane@example.com", "email_verified": True,
              "groups": ["dev"]} | claims
    parts = ({name: value for name, value in part.items() if value is not None} for part in (header, claims))
    signed = ".".join(encode(json.dumps(part).encode()) for part in parts)
    algorithm = header["alg"]
    if algorithm == "none":
        signature = b""
    elif algorithm == "HS256":
        signature = hmac.digest(openssl("rsa", "-in", home / f"{kid}.key", "-pubout"), signed.encode(), "sha256")
    else:
        padding = ["-sigopt", "rsa_padding_mode:pss", "-sigopt", "rsa_pss_saltlen:digest"] if algorithm[0] == "P" else []
        signature = openssl("dgst", f"-sha{algorithm[2:]}", *padding, "-sign", home / f"{kid}.key", data=signed.encode())
    return f"{signed}.{encode(signature)}"


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.0"
    home: Path
    codes: dict[str, dict[str, str]] = {}
    refresh_tokens: dict[str, bool] = {}

    def log_message(self, *_: Any) -> None:
        print(urlsplit(getattr(self, "path", "")).path, flush=True)

    def respond(self, status: int, body: Json, location: str = "") -> None:
        data = json.dumps(body).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(data)))
        if location:
            self.send_header("Location", location)
        self.end_headers()
        self.wfile.write(data)

    def do_GET(self) -> None:
        url, issuer = urlsplit(self.path), setting(self.home, "issuer")
        query = dict(parse_qsl(url.query))
        if url.path == "/.well-known/openid-configuration":
            self.respond(200, {"issuer": issuer, "jwks_uri": f"{issuer}/keys", "authorization_endpoint": f"{issuer}/authorize",
                               "token_endpoint": f"{issuer}/token", "scopes_supported": ["openid", "email", "groups", "offline_access"]})
        elif url.path == "/keys":
            self.respond(200, {"keys": [json.loads(setting(self.home, "jwk"))]})
        elif url.path == "/authorize":
            required = {"client_id": CLIENT, "response_type": "code", "code_challenge_method": "S256"}
            if not (required.items() <= query.items() and {"redirect_uri", "code_challenge"} <= query.keys()
                    and "openid" in query.get("scope", "").split()):
                return self.respond(400, {"error": "invalid_request"})
            code = secrets.token_urlsafe()
            self.codes[code] = query
            self.respond(302, {}, query["redirect_uri"] + "?" + urlencode({"code": code, "state": query.get("state", "")}))
        else:
            self.respond(404, {"error": "not_found"})

    def do_POST(self) -> None:
        form = dict(parse_qsl(self.rfile.read(int(self.headers.get("Content-Length", "0"))).decode()))
        if secret := setting(self.home, "secret"):
            known = self.headers.get("Authorization") == "Basic " + base64.b64encode(f"{CLIENT}:{quote_plus(secret)}".encode()).decode()
        else:
            known = form.get("client_id") == CLIENT
        if self.path != "/token" or not known:
            return self.respond(401, {"error": "invalid_client"})
        request: dict[str, str] = {}
        if form.get("grant_type") == "refresh_token":
            granted = self.refresh_tokens.pop(form.get("refresh_token", ""), False)
        else:
            request = self.codes.pop(form.get("code", ""), {})
            challenge = encode(hashlib.sha256(form.get("code_verifier", "").encode()).digest())
            granted = (form.get("grant_type") == "authorization_code" and request.get("code_challenge") == challenge
                       and request["redirect_uri"] == form.get("redirect_uri"))
        if not granted:
            return self.respond(400, {"error": "invalid_grant", "error_description": "unknown, used or mismatched"})
        refresh = secrets.token_urlsafe()
        self.refresh_tokens[refresh] = True
        self.respond(200, {"id_token": token(self.home, {"nonce": request.get("nonce")}, {}), "refresh_token": refresh,
                           "access_token": secrets.token_urlsafe(), "token_type": "Bearer"})


def serve(home: Path) -> None:
    url = urlsplit(setting(home, "issuer"))
    Handler.home = home
    server = ThreadingHTTPServer((url.hostname or "", url.port or 443), Handler)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(home / "ca.crt", home / "tls.key")
    # The handshake runs in the request's thread, so that a browser's idle connection blocks nobody.
    server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    server.serve_forever()


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["init", directory, address]:
            init(Path(directory), address)
        case ["serve", directory]:
            serve(Path(directory))
        case ["token", directory, *changes]:
            print(token(Path(directory), *map(json.loads, [*changes, "{}", "{}"][:2])))
        case ["rotate", directory]:
            rotate(Path(directory))
        case _:
            sys.exit(__doc__)
