"""The lab as its owner sees it: machines with a power switch and a clock, and the kubeconfig that a server keeps renewed."""

import base64
import json
import re
import ssl
import subprocess
import threading
from collections import Counter
from contextlib import closing
from pathlib import Path

from api import Client, Failure, Object, Server, until
from lab import SERVERS, SLOW_ELECTIONS, Lab, run

from years import clocks

# The first is off only in a power cut.
HOME_NODE, AWAY_NODE = NODES = ("node-1", "node-2")
HOSTS = SERVERS + NODES
SNAPSHOTS_KEPT = 3
SNAPSHOTS = ("--server-config=snapshot-interval: 1m", f"--server-config=snapshot-retention: {SNAPSHOTS_KEPT}")


def is_running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


class Cluster:
    def __init__(self, lab: Lab, images: Path) -> None:
        self.lab = lab
        lab.environment = clocks.environment(clocks.HOST_FILE)
        lab.create(len(NODES), *(f"--images={images}/{name}.tar" for name in ("busybox", "nginx")), *SLOW_ELECTIONS, *SNAPSHOTS)
        self.clocks = clocks.Clocks(lab.work / "faketime", {host: self.etc(host) / clocks.HOST_FILE.name for host in HOSTS})
        # Of the hosts that are on.
        self.daemons = {host: lab.daemon(host) for host in HOSTS}
        self.power_failures: Counter[str] = Counter()
        self.contexts: dict[str, tuple[str, ssl.SSLContext]] = {}
        self.lock = threading.Lock()

    def etc(self, host: str) -> Path:
        return self.lab.dir / "hosts" / host / "etc"

    def servers(self) -> list[str]:
        return [host for host in SERVERS if host in self.daemons]

    def nodes(self) -> list[str]:
        return [host for host in NODES if host in self.daemons]

    def power_off(self, host: str) -> None:
        self.check_daemons()
        del self.daemons[host]
        self.power_failures[host] += 1
        self.lab.command("reboot", host, "--no-start")

    def power_on(self, host: str) -> None:
        self.lab.command("start", host)
        self.daemons[host] = self.lab.daemon(host)

    def check_daemons(self) -> None:
        for host, pid in self.daemons.items():
            if not is_running(pid):
                raise Failure(f"the daemon of {host} has exited")

    def credential(self, server: str, key: str) -> str:
        """PEM from the server's admin kubeconfig, as it is now."""
        found = re.search(rf"{key}-data: (\S+)", (self.etc(server) / "kubeconfig.yaml").read_text())
        if not found:
            raise Failure(f"the kubeconfig of {server} has no {key}")
        return base64.b64decode(found[1]).decode()

    def server(self, name: str = "") -> Server:
        """With that server's own kubeconfig. Without a name, one whose clock is right if there is any."""
        name = name or self.usual_server()
        identity = self.credential(name, "client-certificate") + self.credential(name, "client-key")
        with self.lock:
            if name not in self.contexts or self.contexts[name][0] != identity:
                file, tls = self.lab.work / "client.pem", ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
                file.write_text(identity)
                tls.load_verify_locations(cadata=self.credential(name, "certificate-authority"))
                tls.load_cert_chain(file)
                self.contexts[name] = identity, tls
            return Server(f"{self.lab.addresses[name]}:6443", self.contexts[name][1])

    def usual_server(self) -> str:
        return min(self.servers() or SERVERS, key=lambda host: host in self.clocks.errors)

    def api(self, server: str = "") -> closing[Client]:
        return closing(Client(self.server(server)))

    def get(self, path: str) -> Object:
        with self.api() as api:
            return api.get(path)

    def write(self, method: str, path: str, body: Object | None = None) -> None:
        with self.api() as api:
            api.write(method, path, body)

    def admin(self, *arguments: str | Path) -> list[str | Path]:
        """A command of the program on the administrator's machine, whose clock shows the simulated time."""
        server, kubeconfig = self.usual_server(), self.lab.work / "kubeconfig"
        text = (self.etc(server) / "kubeconfig.yaml").read_text()
        kubeconfig.write_text(re.sub("server: .*", f"server: https://{self.lab.addresses[server]}:6443", text))
        return ["env", *clocks.environment(self.clocks.admin), f"KUBECONFIG={kubeconfig}", self.lab.program, *arguments]

    def doctor(self) -> list[Object]:
        done = subprocess.run(self.admin("doctor", "--output=json"), capture_output=True, text=True, timeout=120, check=False)
        if not done.stdout:
            raise Failure(f"caravel doctor: {done.stderr[-500:]}")
        return list(json.loads(done.stdout)["findings"])

    def leader(self) -> str:
        def leads(server: str) -> bool:
            with self.api(server) as api:
                api.connection.request("GET", "/readyz")
                return api.connection.getresponse().getheader("caravel-leads") == "true"

        return until("a leader", lambda: next(filter(leads, self.servers()), ""))

    def caravel(self, *arguments: str | Path) -> str:
        return run(*self.admin(*arguments))
