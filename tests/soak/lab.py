"""The soak test's lab: its hosts, and the test drivers, device plugin and runtime handler on each node."""

import base64
import json
import os
import re
import shlex
import shutil
import signal
import ssl
import subprocess
from pathlib import Path

from api import Failure, Server

# A restart hides a daemon's leaks, and a reboot hides the kernel's, so each fault has a host of its own.
STEADY_NODE, KILLED_NODE, REBOOTED_NODE = NODES = ("node-1", "node-2", "node-3")
# The first server starts as the leader, and so runs the controllers and the scheduler.
STEADY_SERVER, KILLED_SERVER, _ = SERVERS = ("server-1", "server-2", "server-3")
RESTARTED = (KILLED_NODE, REBOOTED_NODE, KILLED_SERVER)
# So that a starved CPU does not move the leader.
SLOW_ELECTIONS = ("--server-config=heartbeat-interval: 500", "--server-config=election-timeout: 5000")

E2E = Path(__file__).resolve().parents[1] / "e2e" / "support"
PLUGINS = ["node_plugins.py csi", "node_plugins.py devices", "dra_driver.py v1"]
CDI_SPEC = {
    "cdiVersion": "0.6.0",
    "kind": "example.com/widget",
    "devices": [{"name": "all", "containerEdits": {"env": ["FROM_CDI=yes"]}}],
}


def run(*command: str | Path, stdin: str = "") -> str:
    try:
        done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=300, check=False)
    except subprocess.TimeoutExpired as error:
        raise Failure(str(error)) from error
    if done.returncode:
        raise Failure(f"{' '.join(map(str, command))}: {done.stderr[-500:]}")
    return done.stdout


class Lab:
    def __init__(self, work: Path, program: Path) -> None:
        self.work, self.dir = work, work / "lab"
        # A copy: daemons run their own file again, which a later build would replace.
        self.program = Path(shutil.copy(program, work / "caravel"))
        self.plugins: dict[str, list[int]] = {}
        # As NAME=VALUE, for `caravel lab` and the daemons that it starts.
        self.environment: list[str] = []

    def command(self, verb: str, *arguments: str) -> str:
        return run("env", *self.environment, self.program, "lab", verb, "--dir", self.dir, *arguments)

    def shell(self, host: str, script: str) -> str:
        return self.command("exec", host, "--", "sh", "-ec", script)

    def kubectl(self, *arguments: str) -> list[str]:
        return ["kubectl", f"--kubeconfig={self.dir}/kubeconfig.yaml", f"--cache-dir={self.work}/kubectl", *arguments]

    def create(self, nodes: int, *flags: str, servers: int = len(SERVERS)) -> None:
        self.command("up", "--isolated", f"--servers={servers}", f"--nodes={nodes}", *flags)
        record = json.loads((self.dir / "lab.json").read_text())
        self.cgroup = f"caravel-lab-{record['id']}"
        self.addresses: dict[str, str] = {host["name"]: host["address"] for host in record["hosts"]}
        tls = self.credentials()
        self.servers = {name: Server(f"{self.addresses[name]}:6443", tls) for name in SERVERS[:servers]}
        self.server = self.servers[STEADY_SERVER]

    def up(self, images: Path) -> None:
        self.create(len(NODES), f"--images={images}/busybox.tar", *SLOW_ELECTIONS)
        config = (self.dir / "kubeconfig.yaml").read_text()
        (self.work / "kubeconfig").write_text(re.sub("server: .*", f"server: https://{self.server.address}", config))
        for node in NODES:
            self.shell(node, f"mkdir -p /etc/caravel/runtimes; ln -s {E2E}/crun-handler /etc/caravel/runtimes/crun")
            self.start_plugins(node)

    def credentials(self) -> ssl.SSLContext:
        config = json.loads(run(*self.kubectl("config", "view", "--raw", "--minify", "--output=json")))
        user, identity = config["users"][0]["user"], self.work / "client.pem"
        identity.write_bytes(b"\n".join(base64.b64decode(user[f"client-{part}-data"]) for part in ("certificate", "key")))
        self.ca = base64.b64decode(config["clusters"][0]["cluster"]["certificate-authority-data"]).decode()
        tls = self.anonymous()
        tls.load_cert_chain(identity)
        return tls

    def anonymous(self) -> ssl.SSLContext:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.load_verify_locations(cadata=self.ca)
        return tls

    def panics(self) -> list[str]:
        return [f"{log.name} has a panic" for log in (self.dir / "logs").iterdir() if b"panicked at" in log.read_bytes()]

    def daemon(self, host: str) -> int:
        return int((self.dir / "pids" / host).read_text().split()[0])

    def start_plugins(self, node: str) -> None:
        """Each is restarted when it exits, as in a DaemonSet, and has a process group of its own. They end with their host."""
        script = f"mkdir -p /var/run/cdi; echo '{json.dumps(CDI_SPEC)}' > /var/run/cdi/widget.json"
        script += f"\nexport PATH={shlex.quote(os.environ['PATH'])}"
        for plugin in PLUGINS:
            loop = f"while :; do /var/lib/caravel-tests/grpc/bin/python -B {E2E}/{plugin} {self.work} {node}; sleep 1; done"
            script += f"\nsetsid sh -c '{loop}' >> {self.dir}/logs/plugin.log 2>&1 < /dev/null & echo $!"
        self.plugins[node] = [int(pid) for pid in self.shell(node, script).split()]

    def kill_plugins(self, node: str) -> None:
        for pid in self.plugins.pop(node):
            os.killpg(pid, signal.SIGKILL)
