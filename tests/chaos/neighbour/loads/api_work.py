"""Loads that keep the API server, the datastore and the controllers busy."""

import json
from contextlib import closing
from functools import partial

from api import ERRORS, Client

from neighbour import objects
from neighbour.episode import Episode, load
from neighbour.repeat import repeating
from neighbour.verdict import Outcome, classify


@load
def large_writes(it: Episode) -> None:
    text = "x" * it.size("bytes", 100_000, 1_000_000)
    names = [f"{it.name}-{index}" for index in range(it.size("writers", 4, 32))]
    versions = dict.fromkeys(names, 0)

    def write(name: str) -> None:
        versions[name] += 1
        with closing(Client(it.server)) as api:
            try:
                status, message = api.request("PATCH", it.tenant.path("ConfigMap", name), {"data": {"text": f"{versions[name]}{text}"}})
                it.record(classify(status, message), message)
            except ERRORS:
                it.record(Outcome.UNANSWERED)

    for name in names:
        it.prepare(objects.manifest("ConfigMap", name))
    with repeating({partial(write, name): 0 for name in names}):
        it.hold()


@load
def costly_manifests(it: Episode) -> None:
    """Small bodies that are large once decoded, and large ones that are all mistakes."""
    levels = "".join(f"  l{level + 1}: &l{level + 1} [{', '.join([f'*l{level}'] * 9)}]\n" for level in range(it.size("aliases", 4, 12)))
    aliases = f"apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {it.name}}}\nunknown:\n  l0: &l0 text\n{levels}"
    volumes = objects.pod(it.name)
    volumes["spec"]["volumes"] += [{"name": f"v{index}", "emptyDir": {}} for index in range(it.size("volumes", 2000, 9000))]
    variables = objects.pod(it.name, objects.container(env=[{"name": f"V{index}"} for index in range(it.size("variables", 10_000, 70_000))]))
    mistakes = objects.pod(it.name, objects.container(ports=[{"containerPort": -1}] * it.size("mistakes", 10_000, 90_000)))
    pods = f"{it.tenant.path('Pod')}?dryRun=All"
    for _ in it.turns():
        it.request("POST", f"{it.tenant.path('ConfigMap')}?dryRun=All", aliases.encode(), "application/yaml")
        it.request("POST", pods, volumes)
        it.request("POST", pods, variables)
        it.request("POST", pods, mistakes, guard="containerPort")


@load
def costly_patches(it: Episode) -> None:
    variables = [{"name": f"V{index}", "value": "x"} for index in range(it.size("variables", 2000, 12_000))]
    template = objects.pod(it.name, objects.container(env=variables))
    spec = {"replicas": 0, "selector": {"matchLabels": {"app": it.name}}, "template": {key: template[key] for key in ("metadata", "spec")}}
    it.prepare(objects.manifest("Deployment", it.name, spec=spec))
    env = "/spec/template/spec/containers/0/env"
    shifts = [{"op": "move", "from": f"{env}/0", "path": f"{env}/-"}] * it.size("operations", 2000, 10_000)
    repeats = {"spec": {"template": {"spec": {"containers": [{"name": "main", "env": variables[:1]}] * it.size("repeats", 100, 5000)}}}}
    applied = objects.manifest("Deployment", it.name, spec=spec)
    path = f"{it.tenant.path('Deployment', it.name)}?dryRun=All"
    for _ in it.turns():
        it.request("PATCH", path, json.dumps(shifts).encode(), "application/json-patch+json")
        it.request("PATCH", path, repeats, "application/strategic-merge-patch+json")
        it.request("PATCH", f"{path}&fieldManager=other&force=true", applied, "application/apply-patch+yaml")


@load
def events(it: Episode) -> None:
    about = {"kind": "Pod", "namespace": it.tenant.name, "name": f"web-{it.node}"}
    message, count = "x" * it.size("bytes", 100, 1000), it.size("events", 1000, 5000)
    for turn in it.turns():
        if turn < count:
            it.create(objects.manifest("Event", f"{it.name}-{turn}", involvedObject=about, reason="Noise", message=message, type="Warning"))
        else:
            it.request("PATCH", it.tenant.path("Event", f"{it.name}-{turn % count}"), {"count": turn})


@load
def pending_pods(it: Episode) -> None:
    """The controllers create them, the scheduler finds no node for them, and the garbage collector deletes them."""
    pod = objects.pod(it.name, nodeSelector=objects.on("absent"))
    template = {"metadata": {"labels": {"app": it.name, "episode": it.name}}, "spec": pod["spec"]}
    spec = {"replicas": it.size("replicas", 300, 2000), "selector": {"matchLabels": {"app": it.name}}, "template": template}
    if it.create(objects.manifest("Deployment", it.name, spec=spec)):
        it.own(pod)
        it.expect("pods", it.tenant.path("Deployment", it.name), lambda found: found.get("status", {}).get("replicas"))
        it.hold()
