"""The application that runs for all the years, and the steady load on the API and the Ingress proxy."""

import http.client
import random
import threading
from contextlib import closing, suppress

from api import ERRORS, Failure, Object, until
from trial import collection, container

from years.cluster import HOME_NODE, Cluster

CONFIG_MAPS = collection("v1", "ConfigMap", "default")
PODS = collection("v1", "Pod", "default")
JOBS = collection("batch/v1", "Job", "default")
CRON_JOB = collection("batch/v1", "CronJob", "default") + "/nightly"
LEDGERS = [f"ledger-{number}" for number in range(16)]
HOST = "web.test"
# Serves, and requests its own Service by name. Its log counts the outcomes.
WEB = """
mkdir -p /tmp/web; echo served > /tmp/web/index.html; httpd -p 8080 -h /tmp/web
served=0 failed=0
while sleep 2; do
  if timeout 20 wget -q -O - http://web.default.svc.cluster.local | grep -q served; then served=$((served + 1)); else failed=$((failed + 1)); fi
  echo $served $failed
done
"""


def short_pod(node: str) -> Object:
    return {"nodeSelector": {"kubernetes.io/hostname": node}, "restartPolicy": "Never", "containers": [container("echo hello")]}


def install(cluster: Cluster) -> None:
    def create(version: str, kind: str, name: str, **fields: object) -> None:
        cluster.write("POST", collection(version, kind, "default"), {"metadata": {"name": name}, **fields})

    until("the default service account", lambda: cluster.get("/api/v1/namespaces/default/serviceaccounts/default"))
    for name in LEDGERS:
        create("v1", "ConfigMap", name)
    # Unlike the default token, which is accepted for a year, this one really expires in an hour.
    token = {"name": "token", "projected": {"sources": [{"serviceAccountToken": {"path": "token", "expirationSeconds": 3600}}]}}
    curl = container(name="curl", image="nginx:1.23", volumeMounts=[{"name": "token", "mountPath": "/hourly"}])
    web = container(WEB, readinessProbe={"tcpSocket": {"port": 8080}, "periodSeconds": 3})
    labels = {"app": "web"}
    template = {"metadata": {"labels": labels}, "spec": {"containers": [web, curl], "volumes": [token]}}
    create("apps/v1", "DaemonSet", "web", spec={"selector": {"matchLabels": labels}, "template": template})
    create("v1", "Service", "web", spec={"selector": labels, "ports": [{"port": 80, "targetPort": 8080}]})
    path = {"path": "/", "pathType": "Prefix", "backend": {"service": {"name": "web", "port": {"number": 80}}}}
    create("networking.k8s.io/v1", "Ingress", "web", spec={"rules": [{"host": HOST, "http": {"paths": [path]}}]})
    job = {"spec": {"template": {"spec": short_pod(HOME_NODE)}}}
    create("batch/v1", "CronJob", "nightly", spec={"schedule": "0 3 * * *", "successfulJobsHistoryLimit": 1, "jobTemplate": job})


def request_through_ingress(cluster: Cluster, node: str) -> None:
    with closing(http.client.HTTPConnection(cluster.lab.addresses[node], timeout=20)) as connection:
        connection.request("GET", "/", headers={"Host": HOST})
        response = connection.getresponse()
        if response.read() != b"served\n":
            raise Failure(f"the Ingress proxy of {node} responds with {response.status}")


class Load:
    """One write to a random server and one request through the Ingress in every second."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.acknowledged: list[str] = []
        self.attempts = 0
        self.served = 0
        self.failed: list[str] = []
        self.stopped = threading.Event()
        self.threads = [threading.Thread(target=loop) for loop in (self.keep_writing, self.keep_requesting)]
        for thread in self.threads:
            thread.start()

    def close(self) -> None:
        self.stopped.set()
        for thread in self.threads:
            thread.join()

    def keep_writing(self) -> None:
        while not self.stopped.wait(1):
            self.attempts += 1
            key, servers = str(self.attempts), self.cluster.servers()
            with suppress(*ERRORS), self.cluster.api(random.choice(servers or [""])) as api:
                if api.request("PATCH", f"{CONFIG_MAPS}/{random.choice(LEDGERS)}", {"data": {key: ""}})[0] == 200:
                    self.acknowledged.append(key)

    def keep_requesting(self) -> None:
        while not self.stopped.wait(1):
            try:
                request_through_ingress(self.cluster, HOME_NODE)
                self.served += 1
            except ERRORS as error:
                self.failed.append(repr(error))


def stored_writes(cluster: Cluster, server: str) -> set[str]:
    with cluster.api(server) as api:
        return {key for name in LEDGERS for key in api.get(f"{CONFIG_MAPS}/{name}").get("data", {})}
