"""A tenant: a namespace under `restricted`, a service account with the role `edit` in it, and a web server on each node."""

import http.client
import json
from contextlib import closing
from dataclasses import dataclass
from functools import partial

from api import REQUEST_TIMEOUT, Client, Failure, Object, Server, until
from trial import collection, is_ready

from neighbour import objects
from neighbour.cluster import NODES, Cluster

H2C_PORT = 8081
TEMPORARY = " ".join(f"{kind}_temp_path /tmp/{kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
NGINX = f"""pid /tmp/pid; daemon off; events {{ worker_connections 16384; }}
http {{ access_log off; {TEMPORARY} server {{ listen {objects.PORT}; listen {H2C_PORT} http2; root /tmp; }} }}"""
# Seconds. Longer than any run.
TOKEN_LIFETIME = 7 * 86400


@dataclass(frozen=True)
class Tenant:
    # Also its namespace, and what its web servers respond with.
    name: str
    servers: dict[str, Server]

    @property
    def host(self) -> str:
        return f"www.{self.name}.test"

    @property
    def h2c_host(self) -> str:
        return f"h2c.{self.name}.test"

    def path(self, kind: str, name: str = "") -> str:
        return collection(objects.VERSIONS.get(kind, "v1"), kind, self.name) + (f"/{name}" if name else "")

    def expect_page(self, address: str, port: int = 80, host: str = "", connect_timeout: float = REQUEST_TIMEOUT) -> bool:
        """Fails unless one of this tenant's web servers responds."""
        with closing(http.client.HTTPConnection(address, port, timeout=connect_timeout)) as connection:
            connection.connect()
            connection.sock.settimeout(REQUEST_TIMEOUT)
            connection.request("GET", "/", headers={"Host": host or self.host})
            response = connection.getresponse()
            page = response.read(200).decode(errors="replace").strip()
        if page != self.name:
            raise Failure(f"{host or self.host} at {address}:{port} responded with {response.status} {page!r}")
        return True


def send(api: Client, method: str, path: str, body: Object | None = None) -> Object:
    """One attempt, which has to succeed."""
    status, text = api.request(method, path, body)
    if status >= 300:
        raise Failure(f"{method} {path}: {status} {text[:300]}")
    result: Object = json.loads(text)
    return result


def web_server(name: str, node: str) -> Object:
    files = f"echo {name} > /tmp/index.html; head -c 4000000 /dev/zero > /tmp/large; echo '{NGINX}' > /tmp/conf"
    script = f"{files}; echo started; exec nginx -e /dev/null -c /tmp/conf"
    main = objects.container(script, image="nginx:1.23", imagePullPolicy="Never")
    pod = objects.pod(f"web-{node}", main, nodeSelector=objects.on(node))
    pod["metadata"]["labels"]["app"] = "web"
    return pod


def create(cluster: Cluster, name: str) -> Tenant:
    lab, account = cluster.lab, f"/api/v1/namespaces/{name}/serviceaccounts/default"
    cluster.add("/api/v1/namespaces", {"metadata": {"name": name, "labels": {"pod-security.kubernetes.io/enforce": "restricted"}}})
    role = {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "edit"}
    binding = {"metadata": {"name": "edit"}, "roleRef": role, "subjects": [{"kind": "ServiceAccount", "name": "default", "namespace": name}]}
    cluster.add(collection("rbac.authorization.k8s.io/v1", "RoleBinding", name), binding)
    with closing(Client(lab.server)) as admin:
        token = until("a token", lambda: send(admin, "POST", f"{account}/token", {"spec": {"expirationSeconds": TOKEN_LIFETIME}}))
    tenant = Tenant(name, {it: Server(lab.servers[it].address, lab.anonymous(), token["status"]["token"]) for it in cluster.servers})
    h2c = objects.service("h2c", ports=[{"port": 80, "targetPort": H2C_PORT, "appProtocol": "kubernetes.io/h2c"}])
    rules = [objects.rule(tenant.host), objects.rule(tenant.h2c_host, "h2c")]
    with closing(Client(tenant.servers[cluster.servers[0]])) as api:
        for body in (*(web_server(name, node) for node in NODES), objects.service("web"), h2c, objects.ingress("web", rules)):
            api.write("POST", tenant.path(body["kind"]), body)
        for node in NODES:
            wait_until_ready(api, tenant.path("Pod", f"web-{node}"))
    for node in NODES:
        for host in (tenant.host, tenant.h2c_host):
            until(f"{host} on {node}", partial(tenant.expect_page, cluster.address(node), host=host))
    return tenant


def wait_until_ready(api: Client, pod: str) -> None:
    def check() -> bool:
        found = api.get(pod)
        if not is_ready(found):
            raise Failure(f"its status is {found['status']}"[:1000])
        return True

    until(pod, check)
