"""Random monitors: ports, parameters, target labels, relabelings and limits."""

from collections.abc import Iterator
from random import Random

from ..cluster import Json
from ..scenarios.parts import some
from .case import HTTP, OTHER, POD_MONITOR, SERVICE_MONITOR, Case, Page

META = "__meta_kubernetes_"
BODY = """\
hits_total{code="200",path="/users/{id}",job="own"} 1
hits_total{code="500",path="/Straße",exported_job="older",job="own"} 2
hits_total{code="404",path="/a.b",job=""} 3
load{team="own",container="own",instance="own"} 4
load{code="7",path="7"} 5
wait_bucket{le="0.5",path="/a.b"} 6
wait_bucket{le="1",path="/a.b"} 8
wait_bucket{le="+Inf",path="/a.b"} 8
""".encode()
OF_SERIES = ["__name__", "code", "path", "job", "team", "pod", "namespace", "container", "absent", "made"]
OF_TARGETS = ["__address__", "__scheme__", "__metrics_path__", "__param_module", "__tmp_prometheus_job_name", "job", "endpoint", "container", "made"] + [
    META + name
    for name in """namespace pod_name pod_ip pod_uid pod_ready pod_phase pod_node_name pod_host_ip pod_label_app_kubernetes_io_name pod_labelpresent_empty
    pod_annotation_example_com_port pod_container_name pod_container_init pod_container_port_name pod_container_port_number pod_container_port_protocol
    service_name service_label_team service_annotation_note endpoints_name endpoints_label_team endpoint_port_name endpoint_port_protocol endpoint_ready
    endpoint_node_name endpoint_address_target_kind endpoint_address_target_name""".split()
]
EXPRESSIONS = [
    "(.*)", "(.+)", r"(\d+)", r"/(\w+)", r"(\D)(.*)", "[245]..", "(?i)HITS_(.*)", "(?P<first>.)(.*);(.*)", "/users/{id}", r"\Q/a.b\E", "load|web",
    r"([\w-.]+).*", "(.*?)(s*)", "", "[[:alpha:]]{3,4}",
]
REPLACEMENTS = ["$1", "${1}x", "$1x", "$2-$1", "${first}", "$0", "fixed", "", "$$1", "$"]


def rule(rng: Random, sources: list[str], targets: list[str]) -> Json:
    read = {"sourceLabels": rng.sample(sources, rng.choice([1, 1, 2]))}
    joined = read | some(rng, 0.2, separator="")
    write, match = {"targetLabel": rng.choice(targets)}, {"regex": rng.choice(EXPRESSIONS)}
    rules: list[Json] = [
        *[joined | write | match | some(rng, 0.7, replacement=rng.choice(REPLACEMENTS))] * 5,
        joined | write,
        write | {"replacement": "fixed"},
        read | {"regex": "([a-z]+).*", "targetLabel": "from_${1}"},
        joined | match | {"action": rng.choice(["keep", "drop", "Drop"])},
        read | write | {"action": rng.choice(["keepequal", "dropequal", "dropequal"])},
        joined | write | {"action": rng.choice(["lowercase", "Uppercase"])},
        joined | write | {"action": "hashmod", "modulus": rng.choice([2, 1000, 2**40])},
        {"action": "labeldrop", "regex": rng.choice(["code", "path|job", "exported_.*", "container|endpoint"])},
    ]
    return rng.choice(rules)


def series_rule(rng: Random) -> Json:
    others: list[Json] = [
        {"sourceLabels": ["__name__"], "regex": "(.*)_total|load", "targetLabel": "__name__", "replacement": "renamed"},
        {"action": "labelmap", "regex": "(code|path)", "replacement": "copy_$1"},
        {"action": "labelkeep", "regex": "__name__|namespace|pod|service|case|le|code"},
    ]
    return rng.choice(others) if rng.random() < 0.2 else rule(rng, OF_SERIES, ["made", "code", "job", "__tmp"])


def target_rule(rng: Random) -> Json:
    others: list[Json] = [
        {"action": "labelmap", "regex": f"{META}(?:pod|service)_label_(.+)"},
        {"sourceLabels": ["__address__", f"{META}pod_annotation_example_com_port"], "regex": r"([^:]+)(?::\d+)?;(\d+)", "replacement": "$1:$2", "targetLabel": "__address__"},
        {"sourceLabels": ["__metrics_path__"], "replacement": "$1/more é?", "targetLabel": "__metrics_path__"},
    ]
    return rng.choice(others) if rng.random() < 0.25 else rule(rng, OF_TARGETS, ["made", "made", "job", "instance", "__param_module", "__param_new", "__tmp"])


def scenario(rng: Random) -> Iterator[Case]:
    for kind in [POD_MONITOR, SERVICE_MONITOR] * 8:
        ports: list[Json] = [{"targetPort": "http"}, {"targetPort": OTHER}]
        ports += [{"port": "http"}, {"port": "other"}, {"portNumber": HTTP}] if kind == POD_MONITOR else [{"port": "web"}, {"port": "web"}, {"port": "absent"}]
        endpoint = rng.choice(ports) | some(rng, 0.3, honorLabels=True, params={"module": ["a b", "&"], "é": [""]})
        endpoint["relabelings"] = [target_rule(rng) for _ in range(rng.randint(0, 3))]
        endpoint["metricRelabelings"] = [series_rule(rng) for _ in range(rng.randint(0, 3))]
        if rng.random() < 0.15:
            endpoint |= dict.fromkeys(["port", "targetPort", "portNumber"])
            endpoint["relabelings"].insert(0, {"action": "keep", "sourceLabels": [f"{META}pod_container_port_name"], "regex": rng.choice(["http", "other"])})
        spec = some(rng, 0.3, jobLabel=rng.choice(["team", "app.kubernetes.io/name", "empty"]), podTargetLabels=["app.kubernetes.io/name", "empty", "absent"])
        spec |= some(rng, 0.1, labelLimit=rng.randint(9, 13), labelNameLengthLimit=rng.choice([12, 22]), labelValueLengthLimit=rng.choice([20, 60]))
        if kind == SERVICE_MONITOR:
            spec |= some(rng, 0.3, targetLabels=["team"])
        yield Case("a random monitor", Page(BODY, echoes=True), kind, endpoint, spec)
