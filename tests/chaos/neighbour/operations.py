"""What the other tenant does, again and again. An operation is timed, and a refused request is not retried."""

import base64
import itertools
import json
import socket
import ssl
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from urllib.parse import urlencode

from api import ERRORS, REQUEST_TIMEOUT, Client, Failure, Object, WebSocket
from lab import run

from neighbour import objects
from neighbour.cluster import NODES, Cluster
from neighbour.repeat import repeating
from neighbour.tenant import Tenant, send
from neighbour.verdict import Sample

# Seconds until a change that has not taken effect counts as failed.
DEADLINE = 60
# Seconds between polls, which bounds the precision.
POLL = 0.01


def soon(check: Callable[[], object]) -> None:
    """Polls at a tenth of the time waited so far, which is precise and stays cheap."""
    began = time.monotonic()
    while True:
        try:
            check()
            return
        except ERRORS as error:
            waited = time.monotonic() - began
            if waited > DEADLINE:
                raise Failure(f"not within {DEADLINE} s: {error!r}") from error
            time.sleep(max(POLL, waited / 10))


class Turn:
    """One run of an operation, with a new connection to the API, as kubectl has."""

    def __init__(self, workload: "Workload", number: int) -> None:
        cluster, self.tenant = workload.cluster, workload.tenant
        self.workload, self.name, self.node = workload, f"turn-{number}", NODES[number % len(NODES)]
        self.number, self.address = number, cluster.address(self.node)
        self.server = self.tenant.servers[cluster.servers[number % len(cluster.servers)]]
        self.api = Client(self.server)
        self.created: list[str] = []

    def create(self, body: Object) -> Object:
        created = send(self.api, "POST", self.tenant.path(body["kind"]), body)
        self.created.append(self.tenant.path(body["kind"], self.name))
        return created


def pod_to_running(it: Turn) -> None:
    it.create(objects.pod(it.name, nodeSelector=objects.on(it.node)))
    query = urlencode({"watch": "true", "fieldSelector": f"metadata.name={it.name}", "timeoutSeconds": DEADLINE})
    status = None
    with closing(it.server.connect()) as watch:
        watch.timeout = DEADLINE + REQUEST_TIMEOUT
        watch.request("GET", f"{it.tenant.path('Pod')}?{query}", headers=it.server.headers)
        response = watch.getresponse()
        if response.status != 200:
            raise Failure(f"the watch got {response.status}")
        for line in response:
            status = json.loads(line)["object"].get("status")
            if isinstance(status, dict) and status.get("phase") == "Running":
                return
    raise Failure(f"{it.name} is not running on {it.node}: {status}")


def write_config_map(it: Turn) -> None:
    """Above the size at which the server treats a body as large."""
    it.create(objects.manifest("ConfigMap", it.name, data={"text": "x" * 200_000}))


def read_logs(it: Turn) -> None:
    if "started" not in it.api.text(f"{it.tenant.path('Pod', f'web-{it.node}')}/log"):
        raise Failure(f"the log of web-{it.node} lacks its first line")


def new_service_responds(it: Turn) -> None:
    port = it.create(objects.service(it.name, type="NodePort"))["spec"]["ports"][0]["nodePort"]
    soon(lambda: it.tenant.expect_page(it.address, port, connect_timeout=0.25))


def request_through_ingress(it: Turn) -> None:
    it.tenant.expect_page(it.address)


def request_to_h2c_backend(it: Turn) -> None:
    it.tenant.expect_page(it.address, host=it.tenant.h2c_host)


def exec_and_call_by_name(it: Turn) -> None:
    """A pod resolves its Service and calls it."""
    command = ["curl", "--silent", "--show-error", f"http://web.{it.tenant.name}.svc.cluster.local./", "--write-out", "%{http_code}"]
    query = urlencode({"command": command, "stdout": "true", "stderr": "true"}, doseq=True)
    with closing(WebSocket(it.server, f"{it.tenant.path('Pod', f'web-{it.node}')}/exec?{query}")) as session:
        session.expect(f"{it.tenant.name}\n200".encode())


def renew_certificate(it: Turn) -> None:
    # Three in turn, so that each of the two nodes gets another one than it had at its last turn.
    secret = it.workload.certificates[it.number % len(it.workload.certificates)]
    send(it.api, "PATCH", it.tenant.path("Secret", "tls"), {"data": secret})
    soon(lambda: it.workload.expect_certificate(it.address, secret))


# Each with the seconds between its turns.
OPERATIONS: dict[Callable[[Turn], None], float] = {
    pod_to_running: 2,
    write_config_map: 1,
    read_logs: 1,
    new_service_responds: 2,
    request_through_ingress: 0.25,
    request_to_h2c_backend: 0.25,
    exec_and_call_by_name: 2,
    renew_certificate: 2,
}
NAMES = [operation.__name__ for operation in OPERATIONS]


class Workload:
    def __init__(self, cluster: Cluster, tenant: Tenant) -> None:
        self.cluster, self.tenant, self.tls_host = cluster, tenant, f"tls.{tenant.name}.test"
        self.numbers = {operation: itertools.count() for operation in OPERATIONS}
        self.certificates = [self.new_certificate() for _ in range(3)]
        secret = objects.manifest("Secret", "tls", type="kubernetes.io/tls", data=self.certificates[-1])
        ingress = objects.ingress("tls", [objects.rule(self.tls_host)], tls=[{"hosts": [self.tls_host], "secretName": "tls"}])
        with closing(Client(tenant.servers[cluster.servers[0]])) as api:
            for body in (secret, ingress):
                api.write("POST", tenant.path(body["kind"]), body)

    def new_certificate(self) -> dict[str, str]:
        files = {name: self.cluster.lab.work / name for name in ("tls.crt", "tls.key")}
        key = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", files["tls.key"])
        names = ("-subj", f"/CN={self.tls_host}", "-addext", f"subjectAltName=DNS:{self.tls_host}")
        run("openssl", "req", "-x509", *key, *names, "-out", files["tls.crt"])
        return {name: base64.b64encode(file.read_bytes()).decode() for name, file in files.items()}

    def expect_certificate(self, address: str, secret: dict[str, str]) -> None:
        """The handshake trusts that certificate alone."""
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.load_verify_locations(cadata=base64.b64decode(secret["tls.crt"]).decode())
        with socket.create_connection((address, 443), REQUEST_TIMEOUT) as plain:
            tls.wrap_socket(plain, server_hostname=self.tls_host).close()

    def measure(self, operation: Callable[[Turn], None], samples: list[Sample]) -> None:
        turn = Turn(self, next(self.numbers[operation]))
        began, seconds, failure = time.monotonic(), 0.0, ""
        with closing(turn.api):
            try:
                try:
                    operation(turn)
                finally:
                    seconds = time.monotonic() - began
                    for path in turn.created:
                        send(turn.api, "DELETE", path)
            except ERRORS as error:
                failure = repr(error)[:500]
                print(f"  {operation.__name__} failed after {seconds:.1f} s: {failure}")
        samples.append(Sample(operation.__name__, began, seconds, failure))

    @contextmanager
    def running(self) -> Iterator[list[Sample]]:
        samples: list[Sample] = []
        with repeating({partial(self.measure, operation, samples): pause for operation, pause in OPERATIONS.items()}):
            yield samples
