"""Scenarios without a seed: credentials, transport, limits, and the differences that the manual lists."""

import base64
from collections.abc import Callable

from ..cluster import Json
from .case import HTTP, OTHER, SERVICE_MONITOR, Case, Page

SECRETS = {"user": "ädmin", "password": "p:ss word", "token": "t0ken", "client": "id é", "secret": "s&cret"}
ISSUED = "issued-token"


def key(name: str) -> Json:
    return {"name": "login", "key": name}


def credentials() -> list[Case]:
    basic = Page(authorization="Basic " + base64.b64encode(f"{SECRETS['user']}:{SECRETS['password']}".encode()).decode())
    bearer, mutual = Page(authorization="Bearer t0ken"), Page(needs_certificate=True)
    trust = {"ca": {"configMap": key("ca.crt")}, "serverName": "pod.test"}
    identity = {"cert": {"secret": key("client.crt")}, "keySecret": key("client.key")}
    oauth2 = {"tokenUrl": "http://web/token", "clientId": {"secret": key("client")}, "clientSecret": key("secret"), "scopes": ["a", "b"], "endpointParams": {"audience": "x"}}

    def https(**settings: object) -> Json:
        return {"port": "https", "scheme": "https", "tlsConfig": settings}

    return [
        Case("basicAuth", basic, endpoint={"basicAuth": {"username": key("user"), "password": key("password")}}, has_series=True),
        Case("a wrong password", basic, endpoint={"basicAuth": {"username": key("user"), "password": key("token")}}, has_series=False),
        Case("bearerTokenSecret", bearer, SERVICE_MONITOR, {"bearerTokenSecret": key("token")}, has_series=True),
        Case("authorization", bearer, endpoint={"authorization": {"credentials": key("token")}}, has_series=True),
        Case("another scheme", Page(authorization="Key t0ken"), endpoint={"authorization": {"type": "Key", "credentials": key("token")}}, has_series=True),
        Case("credentials after a redirect", Page(authorization="Bearer t0ken", redirects=["{path}"]), endpoint={"bearerTokenSecret": key("token")}, has_series=True),
        Case("oauth2", Page(authorization=f"Bearer {ISSUED}"), endpoint={"oauth2": oauth2}, has_series=True),
        Case("a wrong client secret", Page(), endpoint={"oauth2": oauth2 | {"clientSecret": key("token")}}, has_series=False),
        Case("insecureSkipVerify", Page(), endpoint=https(insecureSkipVerify=True), has_series=True),
        Case("a CA", Page(), endpoint=https(**trust), has_series=True),
        Case("an unknown CA", Page(), endpoint=https(serverName="pod.test"), has_series=False),
        Case("a wrong name", Page(), endpoint=https(**trust | {"serverName": "other.test"}), has_series=False),
        Case("no name", Page(), endpoint=https(ca=trust["ca"]), has_series=False),
        Case("a client certificate", mutual, endpoint=https(**trust, **identity), has_series=True),
        Case("a client certificate without a CA", mutual, endpoint=https(insecureSkipVerify=True, **identity), has_series=True),
        Case("no client certificate", mutual, endpoint=https(**trust), has_series=False),
    ]


def transport() -> list[Case]:
    return [
        Case("a slow page", Page(delay=7), has_series=True),
        Case("a longer timeout", Page(delay=12), endpoint={"interval": "20s", "scrapeTimeout": "20s"}, has_series=True),
        Case("a shorter timeout", Page(delay=3), endpoint={"scrapeTimeout": "1s500ms"}, has_series=False),
        Case("nine redirects", Page(redirects=["{path}"] * 9), has_series=True),
        Case("ten redirects", Page(redirects=["{path}"] * 10), has_series=False),
        Case("a redirect to another port", Page(redirects=[f"http://{{ip}}:{OTHER}{{path}}", f"//{{ip}}:{HTTP}/x/..{{path}}"], echoes=True), has_series=True),
        Case("followRedirects", Page(redirects=["{path}"]), endpoint={"followRedirects": False}, has_series=False),
        Case("an empty page", Page(b""), has_series=False),
    ]


def limits() -> list[Case]:
    noise = b"".join(b'noise{n="%d"} 1\n' % n for n in range(12_000))
    keep = {"metricRelabelings": [{"action": "keep", "sourceLabels": ["__name__"], "regex": "x"}]}
    two = Page(b'x 1\nx{a="b"} 2\nnoise 3\n')
    return [
        Case("many dropped series", Page(noise + b"x 1\n"), endpoint=keep, spec={"sampleLimit": 1}, has_series=True),
        Case("a long dropped label", Page(b'noise{a="%s"} 1\nx 1\n' % (b"v" * 5000)), endpoint=keep, has_series=True),
        Case("a large page", Page((b"# " + b"c" * 1000 + b"\n") * 5000 + b"x 1\n", gzip=True), has_series=True),
        Case("at the sample limit", two, endpoint=keep, spec={"sampleLimit": 2}, has_series=True),
        Case("above the sample limit", two, spec={"sampleLimit": 2}, has_series=False),
        Case("at the label limit", two, spec={"labelLimit": 9}, has_series=True),
        Case("above the label limit", two, spec={"labelLimit": 8}, has_series=False),
        Case("below the body limit", Page(b"x 1\n" * 255, gzip=True), spec={"bodySizeLimit": "1KB"}, has_series=True),
        Case("at the body limit", Page(b"x 1\n" * 256, gzip=True), spec={"bodySizeLimit": "1KB"}, has_series=False),
    ]


def listed() -> list[Case]:
    def differs(name: str, page: Page, ours: list[str], kind: str = "PodMonitor", **endpoint: object) -> Case:
        drop = {"action": "labeldrop", "regex": "job|instance|container|endpoint|service"}
        return Case(name, page, kind, {"metricRelabelings": [drop]} | endpoint, differs=ours)

    one = ["x{} 1.000"]
    return [
        differs("identity-labels", Page(b'x{node="n"} 1\n'), ["x{exported_node='n'} 1.000"]),
        differs("identity-labels", Page(b'x{pod="p"} 1\n'), ["x{exported_pod='p'} 1.000"], honorLabels=True),
        differs("identity-labels", Page(), [], relabelings=[{"targetLabel": "pod", "replacement": "p"}]),
        differs("service-label", Page(), ["x{service='web'} 1.000"], SERVICE_MONITOR),
        differs("own-address", Page(), [], relabelings=[{"targetLabel": "__address__", "sourceLabels": ["__meta_kubernetes_pod_ip"], "replacement": f"[::ffff:$1]:{HTTP}"}]),
        differs("timestamps", Page(b"x 1 1000\n"), one),
        differs("classic-names", Page(b'{"a.b"} 1\n'), ["a_b{} 1.000"]),
        differs("lenient-syntax", Page(b"# TYPE x novel\nx 1\n"), one),
        differs("truncated-page", Page(b"x 1", framing="close"), []),
        differs("built-in-limits", Page(b'x{a="%s"} 1\n' % (b"v" * 5000)), []),
        differs("unsupported-fields", Page(), [], port="ht+p"),
    ]


SCENARIOS: dict[str, Callable[[], list[Case]]] = {"credentials": credentials, "transport": transport, "limits": limits, "listed": listed}
