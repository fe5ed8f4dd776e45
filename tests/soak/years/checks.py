"""What must hold after every step, within a timeout. A check raises `Failure` and repairs nothing."""

import base64
import json
import re
import subprocess
import uuid
from collections.abc import Callable
from contextlib import closing
from datetime import datetime
from functools import partial
from urllib.parse import urlencode

from api import Failure, Object, WebSocket, until
from trial import is_ready

from years.clocks import DAY, MINUTE, YEAR, date
from years.cluster import SNAPSHOTS_KEPT, Cluster
from years.workload import CRON_JOB, PODS, request_through_ingress, short_pod

# How long a certificate must still be valid. These prove that it is renewed in time, and not only once it has expired.
SERVER_MARGIN, NODE_MARGIN, CA_MARGIN = 180 * DAY, 35 * DAY, 3 * YEAR - 2 * DAY
ACCOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"


def require(condition: object, complaint: str) -> None:
    if not condition:
        raise Failure(complaint)


def eventually(what: str, check: Callable[[], object]) -> None:
    until(what, lambda: [check()])


def seconds(timestamp: str) -> float:
    return datetime.fromisoformat(timestamp).timestamp()


def openssl(*arguments: str, stdin: str = "") -> str:
    done = subprocess.run(["openssl", *arguments], input=stdin, capture_output=True, text=True, timeout=30, check=False)
    return done.stdout + done.stderr


def expiry(pem: str) -> float:
    return seconds(openssl("x509", "-noout", "-enddate", "-dateopt", "iso_8601", stdin=pem).strip().partition("=")[2])


def port_is_trusted(cluster: Cluster, host: str, port: int, margin: int) -> None:
    ca, then = cluster.lab.work / "ca.pem", int(cluster.clocks.now()) + margin
    ca.write_text(cluster.credential(cluster.usual_server(), "certificate-authority"))
    output = openssl("s_client", "-brief", "-connect", f"{cluster.lab.addresses[host]}:{port}", "-CAfile", str(ca), "-attime", str(then))
    require("Verification: OK" in output, f"it is not valid on {date(then)}: {output[:200]}")


def kubeconfig_is_renewed(cluster: Cluster, server: str) -> None:
    now = cluster.clocks.now()
    admin, ca = (expiry(cluster.credential(server, key)) for key in ("client-certificate", "certificate-authority"))
    require(now + SERVER_MARGIN < admin < now + YEAR + 2 * DAY, f"its certificate expires on {date(admin)}")
    require(now + CA_MARGIN < ca, f"its CA expires on {date(ca)}")


def claims(token: str, part: int = 1) -> Object:
    decoded: Object = json.loads(base64.urlsafe_b64decode(token.split(".")[part] + "=="))
    return decoded


def request_token(cluster: Cluster, server: str) -> str:
    with cluster.api(server) as api:
        status, text = api.request("POST", "/api/v1/namespaces/default/serviceaccounts/default/token", {"spec": {"expirationSeconds": YEAR}})
    require(status == 201, f"{status} {text[:200]}")
    return str(json.loads(text)["status"]["token"])


def signs_by_true_time(cluster: Cluster, server: str) -> None:
    issued = claims(request_token(cluster, server))["iat"]
    require(abs(issued - cluster.clocks.now()) < 2 * MINUTE, f"it is dated {date(issued)}")


def snapshots(cluster: Cluster, server: str) -> dict[int, str]:
    """The files' names, by the time at which they were saved."""
    files = (cluster.lab.dir / "hosts" / server / "lib/server/snapshots").glob("*.snapshot")
    return {int(file.name.split("-")[1]): file.name for file in files}


def snapshots_are_pruned(cluster: Cluster, server: str) -> None:
    saved = snapshots(cluster, server)
    require(len(saved) <= SNAPSHOTS_KEPT, f"there are {len(saved)}")


def web_pod(cluster: Cluster, node: str) -> Object:
    pods: list[Object] = cluster.get(f"{PODS}?labelSelector=app%3Dweb&fieldSelector=spec.nodeName%3D{node}")["items"]
    require(len(pods) == 1 and is_ready(pods[0]), f"its pods are {[pod['status'] for pod in pods]}")
    return pods[0]


def web_path(cluster: Cluster, node: str) -> str:
    return f"{PODS}/{web_pod(cluster, node)['metadata']['name']}"


def pod_calls_api(cluster: Cluster, node: str) -> None:
    """By exec. It also resolves and requests the Service, and must have the cluster's current CA."""
    ca = cluster.credential(cluster.usual_server(), "certificate-authority").partition("-----END")[0].splitlines()[-2]
    script = f"""
        for token in /hourly/token {ACCOUNT}/token; do
          curl -fsS -o /dev/null --cacert {ACCOUNT}/ca.crt -H "Authorization: Bearer $(cat $token)" https://kubernetes.default.svc/api
        done
        grep -qF -e '{ca}' {ACCOUNT}/ca.crt || {{ echo ca.crt is outdated; exit 1; }}
        curl -fsS http://web.default.svc
    """
    query = urlencode({"command": ["timeout", "20", "sh", "-ec", script], "container": "curl", "stdout": 1, "stderr": 1}, doseq=True)
    with closing(WebSocket(cluster.server(), f"{web_path(cluster, node)}/exec?{query}")) as session:
        session.expect(b"served")


def service_requests(cluster: Cluster, node: str) -> tuple[int, int]:
    """How many of the web pod's requests were served, and how many failed, since its start."""
    with cluster.api() as api:
        counts = re.findall(r"^(\d+) (\d+)$", api.text(f"{web_path(cluster, node)}/log?container=main&tailLines=4"), re.MULTILINE)
    require(counts, "its log has no counts")
    return int(counts[-1][0]), int(counts[-1][1])


def runs_new_pod(cluster: Cluster, node: str) -> None:
    name = f"new-{uuid.uuid4().hex[:8]}"
    cluster.write("POST", PODS, {"metadata": {"name": name}, "spec": short_pod(node)})

    def has_printed() -> None:
        with cluster.api() as api:
            require(api.text(f"{PODS}/{name}/log") == "hello\n", "its log is empty")

    eventually(f"a new pod on {node}", has_printed)
    cluster.write("DELETE", f"{PODS}/{name}")


def cron_job_has_run(cluster: Cluster) -> None:
    status = cluster.get(CRON_JOB).get("status", {})
    for field in ("lastScheduleTime", "lastSuccessfulTime"):
        age = cluster.clocks.now() - seconds(status.get(field, "1970-01-01T00:00:00Z"))
        require(-2 * MINUTE < age < DAY + 2 * MINUTE, f"its status is {status}")


def check_server(cluster: Cluster, server: str) -> None:
    eventually(f"the kubeconfig of {server}", partial(kubeconfig_is_renewed, cluster, server))
    eventually(f"a token from {server}", partial(signs_by_true_time, cluster, server))
    for port in (6443, 2380):
        eventually(f"the certificate of {server}:{port}", partial(port_is_trusted, cluster, server, port, SERVER_MARGIN))
    eventually(f"the pruning of {server}'s snapshots", partial(snapshots_are_pruned, cluster, server))


def check_node(cluster: Cluster, node: str) -> None:
    eventually(f"the certificate of {node}", partial(port_is_trusted, cluster, node, 10250, NODE_MARGIN))
    eventually(f"the web pod of {node} to call the API", partial(pod_calls_api, cluster, node))
    eventually(f"the Ingress on {node}", partial(request_through_ingress, cluster, node))
    runs_new_pod(cluster, node)


def check_all(cluster: Cluster, *, without: str = "") -> None:
    """Every host that is on."""
    cluster.check_daemons()
    for server in cluster.servers():
        if server != without:
            check_server(cluster, server)
    for node in cluster.nodes():
        if node != without:
            check_node(cluster, node)
    if cluster.clocks.offset:
        eventually("the CronJob", partial(cron_job_has_run, cluster))


def doctor_names(cluster: Cluster, host: str, word: str) -> None:
    """Waits for a finding with a remedy, whose message has `word` and the host's name or address."""
    name = re.compile(rf"\b({host}|{re.escape(cluster.lab.addresses[host])})\b")

    def check() -> None:
        messages = [finding["message"] for finding in cluster.doctor() if finding["remedy"]]
        require(any(name.search(message) and word in message for message in messages), f"it reports {messages}")

    eventually(f"doctor to name {host} and {word!r}", check)


def doctor_is_clean(cluster: Cluster) -> None:
    def check() -> None:
        messages = [finding["message"] for finding in cluster.doctor() if finding["severity"] == "problem"]
        require(not messages, f"it reports {messages}")

    eventually("doctor to find nothing", check)


def log_names(cluster: Cluster, host: str, since: int, text: str) -> None:
    """`since` is an offset in the log."""
    log = cluster.lab.dir / "logs" / f"{host}.log"
    until(f"{text!r} in the log of {host}", lambda: text.encode() in log.read_bytes()[since:])


def newest_snapshot_verifies(cluster: Cluster, server: str) -> None:
    saved = snapshots(cluster, server)
    require(len(saved) == SNAPSHOTS_KEPT and abs(cluster.clocks.now() - max(saved)) < DAY, f"there are {sorted(saved.values())}")
    file = f"/var/lib/caravel/server/snapshots/{saved[max(saved)]}"
    cluster.lab.command("exec", server, "--", str(cluster.lab.program), "snapshot", "verify", file)
