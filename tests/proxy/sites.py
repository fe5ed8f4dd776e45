"""The same sites as Caravel's objects and as nginx's configuration.

python3 -m proxy.sites BACKEND-IP DIRECTORY writes objects.json and sites.conf, which nginx.conf includes.
"""

import json
import sys
from pathlib import Path
from urllib.parse import quote

# The Service that a request arrives at tells which rule it has matched.
SERVICES = {"root": 9000, "admin": 9001, "deep": 9002, "exact": 9003, "office": 9004}
# This one speaks HTTP/2.
GRPC = {"grpc": 9005}
# Nothing listens there.
DEAD = {"dead": 9009}
Rule = tuple[str, str, str]
RULES: list[Rule] = [
    ("Prefix", "/", "root"),
    ("Prefix", "/admin", "admin"),
    ("Prefix", "/admin/deep", "deep"),
    ("Exact", "/exact", "exact"),
    ("Prefix", "/büro", "office"),
    ("Prefix", "/dead", "dead"),
]
# The timeout of the paths whose streams outlast it, in seconds.
BRIEF = 4
BRIEF_ANNOTATIONS = {"proxy-read-timeout": str(BRIEF), "proxy-send-timeout": str(BRIEF)}
BRIEF_DIRECTIVES = "".join(f"{name}_timeout {BRIEF}s; " for name in ("client_body", "proxy_read", "proxy_send", "grpc_read", "grpc_send"))
# Further paths of the annotated site: ingress-nginx's annotations, and the directives that it makes of them.
ANNOTATED = {
    "limited": ({"proxy-body-size": "64k"}, "client_max_body_size 64k;"),
    "denied": ({"whitelist-source-range": "192.0.2.0/24"}, "allow 192.0.2.0/24; deny all;"),
    "impatient": ({"proxy-read-timeout": "1", "proxy-send-timeout": "1"}, "proxy_read_timeout 1s;"),
    "brief": (BRIEF_ANNOTATIONS, BRIEF_DIRECTIVES),
    "grpc": ({"backend-protocol": "GRPC"}, ""),
    "brief-grpc": ({"backend-protocol": "GRPC", **BRIEF_ANNOTATIONS}, BRIEF_DIRECTIVES),
    "private": (
        {"auth-type": "basic", "auth-secret": "users", "auth-realm": "site"},
        "auth_basic site; auth_basic_user_file users; include headers.conf; proxy_set_header Authorization '';",
    ),
}
REWRITTEN, REWRITE_TARGET = "/old(/|$)(.*)", "/new/$2"
# The plain and the TLS port. A site's host is NAME.test.
NGINX_PORTS = (7080, 7443)
SITES = {"plain": (80, 443), "annotated": (80, 443), "rewriting": (80, 443), "gateway": (8080, 8443)}


def manifest(version: str, kind: str, name: str, metadata: dict[str, object] | None = None, **fields: object) -> object:
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name, **(metadata or {})}, **fields}


def service(name: str, address: str, port: int) -> list[object]:
    endpoints = {"addressType": "IPv4", "ports": [{"port": port}], "endpoints": [{"addresses": [address]}]}
    return [
        manifest("v1", "Service", name, spec={"ports": [{"port": 80}]}),
        manifest("discovery.k8s.io/v1", "EndpointSlice", name, {"labels": {"kubernetes.io/service-name": name}}, **endpoints),
    ]


def ingress(name: str, site: str, rules: list[Rule], annotations: dict[str, str]) -> object:
    paths = [{"pathType": kind, "path": path, "backend": {"service": {"name": to, "port": {"number": 80}}}} for kind, path, to in rules]
    prefixed = {f"nginx.ingress.kubernetes.io/{key}": value for key, value in annotations.items()}
    spec = {"ingressClassName": "caravel", "rules": [{"host": f"{site}.test", "http": {"paths": paths}}]}
    return manifest("networking.k8s.io/v1", "Ingress", name, {"annotations": prefixed}, spec=spec)


def gateway() -> list[object]:
    plain, tls = SITES["gateway"]
    listeners = [
        {"name": "http", "port": plain, "protocol": "HTTP"},
        {"name": "https", "port": tls, "protocol": "HTTPS", "tls": {"certificateRefs": [{"name": "site"}]}},
    ]
    rules = [
        {"matches": [{"path": {"type": kind.replace("Prefix", "PathPrefix"), "value": quote(path)}}], "backendRefs": [{"name": to, "port": 80}]}
        for kind, path, to in RULES
    ]
    version = "gateway.networking.k8s.io/v1"
    return [
        manifest(version, "Gateway", "site", spec={"gatewayClassName": "caravel", "listeners": listeners}),
        manifest(version, "HTTPRoute", "site", spec={"parentRefs": [{"name": "site"}], "hostnames": ["gateway.test"], "rules": rules}),
    ]


def annotated_rule(name: str) -> Rule:
    return ("Prefix", f"/{name}", "grpc" if name.endswith("grpc") else "root")


def objects(backend: str) -> list[object]:
    return [
        *(item for name, port in (SERVICES | GRPC | DEAD).items() for item in service(name, backend, port)),
        ingress("plain", "plain", RULES, {}),
        ingress("annotated", "annotated", RULES, {"upstream-hash-by": "$request_uri", "proxy-read-timeout": "300"}),
        *(ingress(name, "annotated", [annotated_rule(name)], annotations) for name, (annotations, _) in ANNOTATED.items()),
        ingress("rewriting", "rewriting", [("ImplementationSpecific", REWRITTEN, "admin")], {"rewrite-target": REWRITE_TARGET}),
        ingress("not-rewritten", "rewriting", RULES[:1], {}),
        *gateway(),
    ]


def locations(rule: Rule, directives: str = "") -> str:
    kind, path, to = rule
    matches = [f"= {path}"] if kind == "Exact" else [f"= {path}", f"{path.rstrip('/')}/"]
    passing = "grpc_pass grpc" if to in GRPC else "proxy_pass http"
    return "".join(f"location {match} {{ {directives} {passing}://{to}; }}\n" for match in matches)


def nginx_sites(backend: str) -> str:
    common = "".join(map(locations, RULES))
    annotated = "".join(locations(annotated_rule(name), directives) for name, (_, directives) in ANNOTATED.items())
    rewrite = f'location ~* "^{REWRITTEN}" {{ rewrite "(?i){REWRITTEN}" {REWRITE_TARGET} break; proxy_pass http://admin; }}\n'
    servers = {
        "_": "return 404;",
        "plain.test gateway.test": common,
        "annotated.test": common + annotated,
        "rewriting.test": rewrite + locations(RULES[0]),
    }
    plain, tls = NGINX_PORTS
    lines = [f"upstream {name} {{ server {backend}:{port} max_fails=0; keepalive 32; }}" for name, port in (SERVICES | DEAD).items()]
    # Without keepalive, since nginx fails a call if a frame for the previous one arrives late.
    lines += [f"upstream {name} {{ server {backend}:{port} max_fails=0; }}" for name, port in GRPC.items()]
    lines += [f"server {{ listen {plain}; listen {tls} ssl http2; server_name {names};\n{body} }}" for names, body in servers.items()]
    return "\n".join(lines)


if __name__ == "__main__":
    Path(sys.argv[2], "objects.json").write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": objects(sys.argv[1])}))
    Path(sys.argv[2], "sites.conf").write_text(nginx_sites(sys.argv[1]), encoding="utf-8")
