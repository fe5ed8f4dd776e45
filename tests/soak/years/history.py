"""Records what the cluster holds after each step, for the verdicts at the end."""

import json
from collections import defaultdict
from functools import partial

from api import until
from sample import Measures, disk, network, processes, total

from years import checks
from years.cluster import Cluster
from years.verdict import Container
from years.workload import Load


class History:
    def __init__(self, cluster: Cluster, load: Load) -> None:
        self.cluster, self.load = cluster, load
        self.samples: dict[str, list[Measures]] = defaultdict(list)
        self.containers: dict[str, list[Container]] = defaultdict(list)
        self.failed_requests: dict[str, int] = {}

    def measure(self, host: str) -> Measures:
        lab = self.cluster.lab
        return processes(lab, host) | network(lab, host) | disk(lab, host)

    def objects(self) -> Measures:
        """With Events, which expire by the simulated time."""
        with self.cluster.api() as api:
            return {"objects": total(api.text("/metrics"), "apiserver_storage_objects")}

    def record(self) -> None:
        sample = {host: until(f"a sample of {host}", partial(self.measure, host)) for host in self.cluster.daemons}
        sample["cluster"] = until("the number of objects", self.objects)
        for host, measures in sample.items():
            self.samples[host].append(measures)
        with open(self.cluster.lab.work / "samples.jsonl", "a", encoding="utf-8") as file:
            print(json.dumps(sample), file=file)
        for node in self.cluster.nodes():
            for status in until(f"the web pod of {node}", partial(checks.web_pod, self.cluster, node))["status"]["containerStatuses"]:
                seen = Container(status["containerID"], status["restartCount"], self.cluster.power_failures[node])
                self.containers[f"{status['name']} on {node}"].append(seen)

    def new_failures(self) -> list[str]:
        """The kinds of request that have failed since the last call."""
        before = self.failed_requests
        self.failed_requests = {"through the Ingress": len(self.load.failed)}
        for node in self.cluster.nodes():
            _, failed = until(f"the log of the web pod of {node}", partial(checks.service_requests, self.cluster, node))
            self.failed_requests[f"from {node} to the Service"] = failed
        return [f"{count - before[kind]} requests {kind} failed" for kind, count in self.failed_requests.items() if count > before.get(kind, count)]
