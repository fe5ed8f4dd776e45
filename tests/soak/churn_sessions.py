"""Churn of exec, attach, port-forward and log sessions, complete and cut off.

They go to one pod on each node that lives for the whole run: deleting the pod would free what its shim has leaked.
"""

import select
import subprocess
import time
from collections.abc import Callable
from contextlib import closing
from urllib.parse import urlencode

from api import REQUEST_TIMEOUT, Failure, WebSocket, until
from churn_pods import WEB
from lab import Lab
from trial import Trial, churn, container, is_ready

REPEATS = 3


def start_resident(lab: Lab, node: str) -> None:
    it = Trial(lab, "default", node, f"resident-{node}")
    with closing(it.api):
        it.create("v1", "ConfigMap", data={"key": "first"})
        main = container(
            f"{WEB}; truncate -s 100M /tmp/web/large; echo started; exec cat",
            stdin=True,
            volumeMounts=[{"name": "config", "mountPath": "/config"}],
            readinessProbe={"tcpSocket": {"port": 8080}, "periodSeconds": 5},
        )
        # With a shared PID namespace, the sandbox reaps the orphans of sessions that were cut off.
        it.wait(it.pod(main, volumes=[{"name": "config", "configMap": {"name": it.name}}], shareProcessNamespace=True), is_ready)


def resident(it: Trial) -> str:
    return f"/api/v1/namespaces/default/pods/resident-{it.node}"


def repeat(session: Callable[[], object]) -> None:
    for _ in range(REPEATS):
        until("a session", lambda: session() or True)


def converse(it: Trial, verb: str, query: dict[str, object], send: bytes, expect: bytes, stall: float = 0) -> None:
    """Sends, reads until `expect`, stops reading for `stall` seconds, and drops the connection."""
    with closing(WebSocket(it.lab.server, f"{resident(it)}/{verb}?{urlencode(query, doseq=True)}")) as session:
        if send:
            session.send(send)
        session.expect(expect)
        time.sleep(stall)


@churn
def exec_complete(it: Trial) -> None:
    repeat(lambda: converse(it, "exec", {"command": "true", "stdout": 1, "stderr": 1}, b"", b"Success"))
    repeat(lambda: converse(it, "exec", {"command": "/missing", "stdout": 1}, b"", b"Failure"))


@churn
def exec_cut_off(it: Trial) -> None:
    """Each command exits when its streams close. Others would keep running, as they do under a kubelet."""
    repeat(lambda: converse(it, "exec", {"command": "cat", "stdin": 1, "stdout": 1}, b"ping\n", b"ping"))
    repeat(lambda: converse(it, "exec", {"command": "sh", "stdin": 1, "stdout": 1, "tty": 1}, b"echo $((6 * 7))\n", b"42"))
    until("a session", lambda: converse(it, "exec", {"command": ["cat", "/dev/zero"], "stdout": 1}, b"", b"\0", stall=0.5) or True)


@churn
def attach(it: Trial) -> None:
    repeat(lambda: converse(it, "attach", {"stdin": 1, "stdout": 1}, b"ping\n", b"ping"))


@churn
def port_forward(it: Trial) -> None:
    repeat(lambda: converse(it, "portforward", {"ports": 8080}, b"GET / HTTP/1.0\r\n\r\n", b"served"))
    repeat(lambda: converse(it, "portforward", {"ports": 8080}, b"GET /large HTTP/1.0\r\n\r\n", b"200 OK"))
    repeat(lambda: converse(it, "portforward", {"ports": 1}, b"ping", b"refused"))


@churn
def logs_and_watches_cut_off(it: Trial) -> None:
    def follow(path: str) -> None:
        with closing(it.lab.server.connect()) as connection:
            connection.request("GET", path)
            with connection.getresponse() as response:
                if response.status != 200 or not response.read(1):
                    raise Failure(f"GET {path}: {response.status}")

    repeat(lambda: follow(f"{resident(it)}/log?follow=true&tailLines=1"))
    repeat(lambda: follow(f"/api/v1/namespaces/default/pods?watch=true&fieldSelector=spec.nodeName%3D{it.node}"))


@churn
def volume_update(it: Trial) -> None:
    it.api.write("PATCH", f"/api/v1/namespaces/default/configmaps/resident-{it.node}", {"data": {"key": it.name}})
    command = ["grep", "-q", it.name, "/config/key"]
    until("the new content", lambda: converse(it, "exec", {"command": command, "stdout": 1}, b"", b"Success") or True)


@churn
def kubectl_over_spdy(it: Trial) -> None:
    """Killed in mid-session."""
    command = ["env", "KUBECTL_REMOTE_COMMAND_WEBSOCKETS=false", *it.lab.kubectl("exec", "-i", f"resident-{it.node}", "--", "cat")]

    def session() -> bool:
        with subprocess.Popen(command, bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as kubectl:
            assert kubectl.stdin and kubectl.stdout
            try:
                kubectl.stdin.write(b"ping\n")
                return bool(select.select([kubectl.stdout], [], [], REQUEST_TIMEOUT)[0]) and kubectl.stdout.read(4) == b"ping"
            finally:
                kubectl.kill()

    until("kubectl exec", session)
