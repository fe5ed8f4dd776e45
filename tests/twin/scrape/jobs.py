"""The scrape job that the Prometheus operator generates for a monitor. It follows pkg/prometheus/promcfg.go of release 0.93."""

import re
from collections.abc import Callable
from pathlib import Path

from ..cluster import Json
from .case import HTTP, SERVICE_MONITOR

META = "__meta_kubernetes_"
LIMITS = ["sampleLimit", "labelLimit", "labelNameLengthLimit", "labelValueLengthLimit", "bodySizeLimit"]


def snake(fields: Json, names: list[str]) -> Json:
    return {re.sub("[A-Z]", lambda upper: f"_{upper[0].lower()}", name): fields[name] for name in names if name in fields}


def relabeling(rule: Json) -> Json:
    given = {name: value for name, value in rule.items() if value or name in ("separator", "replacement")}
    return snake(given, list(given)) | {"action": rule.get("action", "replace").lower()}


def sanitized(name: str) -> str:
    return re.sub("[^a-zA-Z0-9_]", "_", name)


def keep(source: str, regex: object) -> Json:
    return {"action": "keep", "source_labels": [META + source], "regex": str(regex)}


def copy(source: str, target: str, regex: str = "(.*)") -> Json:
    return {"source_labels": [META + source], "target_label": target, "regex": regex}


def target_relabelings(monitor: Json, endpoint: Json) -> list[Json]:
    spec, meta, of_services = monitor["spec"], monitor["metadata"], monitor["kind"] == SERVICE_MONITOR
    role = "service" if of_services else "pod"
    rules: list[Json] = [{"source_labels": ["job"], "target_label": "__tmp_prometheus_job_name"}]
    rules += [keep(f"{role}_label_{sanitized(name)}", value) for name, value in spec["selector"]["matchLabels"].items()]
    if "port" in endpoint:
        rules.append(keep("endpoint_port_name" if of_services else "pod_container_port_name", endpoint["port"]))
    elif port := endpoint.get("portNumber") or endpoint.get("targetPort"):
        rules.append(keep(f"pod_container_port_{'name' if isinstance(port, str) else 'number'}", port))
    rules += [copy("namespace", "namespace"), copy("pod_name", "pod"), copy("pod_container_name", "container"), copy("service_name", "service")]
    for of, names in [("service", spec.get("targetLabels", [])), ("pod", spec.get("podTargetLabels", []))]:
        rules += [copy(f"{of}_label_{sanitized(name)}", sanitized(name), "(.+)") for name in names]
    rules.append(copy("service_name", "job") if of_services else {"target_label": "job", "replacement": f"{meta['namespace']}/{meta['name']}"})
    if "jobLabel" in spec:
        rules.append(copy(f"{role}_label_{sanitized(spec['jobLabel'])}", "job", "(.+)"))
    if name := endpoint.get("port") or endpoint.get("targetPort"):
        rules.append({"target_label": "endpoint", "replacement": str(name)})
    return rules + [relabeling(rule) for rule in endpoint.get("relabelings", [])]


def credentials(endpoint: Json, file: Callable[[str], Path], token_address: str) -> Json:
    """`file` has the value of a key. Prometheus runs outside the cluster's DNS, so it gets the address of the token's pod."""

    def path(reference: Json) -> Path:
        return file((reference.get("secret") or reference.get("configMap") or reference)["key"])

    def value(reference: Json) -> str:
        return path(reference).read_text()

    job: Json = {}
    if basic := endpoint.get("basicAuth"):
        job["basic_auth"] = {name: value(reference) for name, reference in basic.items()}
    if bearer := endpoint.get("bearerTokenSecret"):
        job["bearer_token"] = value(bearer)
    if header := endpoint.get("authorization"):
        job["authorization"] = {"type": header.get("type", "Bearer"), "credentials": value(header["credentials"])}
    if oauth2 := endpoint.get("oauth2"):
        client = {"client_id": value(oauth2["clientId"]), "client_secret": value(oauth2["clientSecret"])}
        job["oauth2"] = snake(oauth2, ["scopes", "endpointParams"]) | client | {"token_url": f"http://{token_address}/token"}
    if tls := endpoint.get("tlsConfig"):
        files = {f"{name.removesuffix('Secret')}_file": str(path(tls[name])) for name in ("ca", "cert", "keySecret") if name in tls}
        job["tls_config"] = snake(tls, ["serverName", "insecureSkipVerify"]) | files
    return job


def monitor_job(monitor: Json, file: Callable[[str], Path], token_address: str) -> Json:
    spec, meta, kind = monitor["spec"], monitor["metadata"], monitor["kind"]
    (endpoint,) = spec["endpoints" if kind == SERVICE_MONITOR else "podMetricsEndpoints"]
    return {
        "job_name": f"{kind[0].lower()}{kind[1:]}/{meta['namespace']}/{meta['name']}/0",
        "metrics_path": endpoint["path"],
        "scrape_interval": endpoint.get("interval", "10s"),
        "relabel_configs": target_relabelings(monitor, endpoint),
        "metric_relabel_configs": [relabeling(rule) for rule in endpoint.get("metricRelabelings", [])],
        **snake(endpoint, ["honorLabels", "scrapeTimeout", "params", "scheme", "followRedirects"]),
        **snake(spec, LIMITS),
        **credentials(endpoint, file, token_address),
    }


def annotation_job(namespace: str) -> Json:
    """The usual job for the annotations prometheus.io/*. Caravel's series of such a pod have no `job` and `instance`."""
    annotation = "pod_annotation_prometheus_io_"
    rules = [keep(f"{annotation}scrape", "true"), keep("pod_container_port_number", HTTP), copy(f"{annotation}path", "__metrics_path__")]
    return {
        "job_name": f"annotations/{namespace}",
        "scrape_interval": "10s",
        "relabel_configs": [*rules, copy("namespace", "namespace"), copy("pod_name", "pod")],
        "metric_relabel_configs": [{"action": "labeldrop", "regex": "job|instance"}],
    }
