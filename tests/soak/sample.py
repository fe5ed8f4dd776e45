"""Measures what each host of the lab holds, from /proc, the cgroup file systems, its directories and the servers' metrics."""

import contextlib
import json
import os
import re
from pathlib import Path

from api import Client
from lab import NODES, SERVERS, Lab, run

Measures = dict[str, float]
Sample = dict[str, Measures]
# Of a server, and of a node's balancer.
API_PORTS = {6443, 6444}
ESTABLISHED = "01"


def hierarchies() -> list[Path]:
    mounts = (line.split() for line in Path("/proc/self/mounts").read_text().splitlines())
    return [Path(mount[1]) for mount in mounts if mount[2] in ("cgroup", "cgroup2")]


def cpu_seconds(lab: Lab) -> float:
    """Used so far by the lab, this program and the commands that it ran."""
    own = sum(os.times()[:4])
    for root in hierarchies():
        if (usage := root / lab.cgroup / "cpuacct.usage").exists():
            return own + int(usage.read_text()) / 1e9
    return own + int((hierarchies()[0] / lab.cgroup / "cpu.stat").read_text().split()[1]) / 1e6


def read(path: Path) -> str:
    """Empty if the process or cgroup is gone."""
    with contextlib.suppress(OSError):
        return path.read_text()
    return ""


def entries(directory: Path) -> list[Path]:
    with contextlib.suppress(OSError):
        return list(directory.iterdir())
    return []


def link_targets(directory: Path) -> list[str]:
    targets = []
    for entry in entries(directory):
        with contextlib.suppress(OSError):
            targets.append(os.readlink(entry))
    return targets


def api_sockets(daemon: Path) -> set[str]:
    """Clients pool these, so their number follows the last burst of requests. They are counted apart from other descriptors."""
    rows = [line.split() for family in ("tcp", "tcp6") for line in read(daemon / "net" / family).splitlines()[1:]]
    return {f"socket:[{row[9]}]" for row in rows if row[3] == ESTABLISHED and API_PORTS & {int(end[-4:], 16) for end in row[1:3]}}


def own_mounts(lab: Lab, daemon: Path) -> list[str]:
    """A booting host also inherits whatever this machine has mounted at that moment, such as other labs."""
    own = ("/run/", "/var/lib/kubelet/", "/var/lib/caravel/", "/var/log/", f"{lab.work}/")
    return [line for line in (daemon / "mountinfo").read_text().splitlines() if line.split()[4].startswith(own)]


def processes(lab: Lab, host: str) -> Measures:
    """Memory, descriptors and threads are those of Caravel's processes. Its helpers are the shims, DNS and the balancer."""
    daemon = Path(f"/proc/{lab.daemon(host)}")
    cgroups = [Path(path) for root in hierarchies() for path, _, _ in os.walk(root / lab.cgroup / host)]
    pids = {pid for cgroup in cgroups for pid in read(cgroup / "cgroup.procs").split()}
    mounts, pooled = own_mounts(lab, daemon), api_sockets(daemon)
    namespaces, children = set(re.findall(r"net:\[\d+\]", "".join(mounts))), set()
    found = dict.fromkeys(("daemon MiB", "helpers MiB", "descriptors", "API connections", "threads"), 0.0)
    for proc in (Path("/proc", pid) for pid in pids):
        descriptors = link_targets(proc / "fd")
        namespaces.update(link for link in descriptors + link_targets(proc / "ns") if link.startswith("net:"))
        # Zombies are in no cgroup.
        children.update(child for task in entries(proc / "task") for child in read(task / "children").split())
        if read(proc / "cmdline").startswith(str(lab.work)):
            status = {key: int(value) for key, value in re.findall(r"^(\w+):\s+(\d+)", read(proc / "status"), re.MULTILINE)}
            found["daemon MiB" if proc == daemon else "helpers MiB"] += (status.get("RssAnon", 0) + status.get("VmSwap", 0)) / 1024
            found["threads"] += status.get("Threads", 0)
            for link in descriptors:
                found["API connections" if link in pooled else "descriptors"] += 1
    return found | {"processes": len(pids | children), "mounts": len(mounts), "cgroups": len(cgroups), "netns": len(namespaces)}


def network(lab: Lab, host: str) -> Measures:
    enter = ("nsenter", f"--net={lab.dir}/ns/{host}.net")
    ruleset = json.loads(run(*enter, "nft", "--json", "list", "ruleset"))["nftables"]
    # Elements with a timeout, which keep session affinity, expire by themselves.
    elements = sum(len(body.get("elem", [])) for item in ruleset for body in item.values() if "timeout" not in body.get("flags", []))
    return {"links": run(*enter, "ip", "-oneline", "link").count("\n"), "nftables": len(ruleset) + elements}


def disk(lab: Lab, host: str) -> Measures:
    """The host's directories and its /run."""
    # The Raft log's journals take hours to reach their fixed size. The socket of an exec stays until a later exec removes it.
    # Kept logs grow until they reach their size limit.
    bounded = ("-name", "journal-[01]", "-or", "-path", "*/kept-logs/*", "-or", "-name", "tenant-*", "-mmin", "-10")
    roots = (lab.dir / "hosts" / host, f"/proc/{lab.daemon(host)}/root/run")
    kib = run("find", *roots, "-xdev", "-ignore_readdir_race", *bounded, "-or", "-printf", "%k\n").split()
    return {"files": len(kib), "disk MiB": sum(map(int, kib)) / 1024}


def total(metrics: str, prefix: str) -> float:
    return sum(float(value) for value in re.findall(rf"^{re.escape(prefix)}\S* (\S+)$", metrics, re.MULTILINE))


def sample(lab: Lab) -> Sample:
    hosts = {host: processes(lab, host) | network(lab, host) | disk(lab, host) for host in SERVERS + NODES}
    cluster = {"watches": 0.0}
    for host, server in lab.servers.items():
        with contextlib.closing(Client(server)) as api:
            metrics = api.text("/metrics")
        # The watch history is bounded, but fills for a quarter of an hour.
        hosts[host]["daemon MiB"] -= total(metrics, "caravel_watch_ring_bytes") / 2**20
        # Summed, because a client's watches move when its server is killed.
        cluster["watches"] += total(metrics, "caravel_watch_watchers")
        # Events expire after an hour.
        cluster["objects"] = total(metrics, "apiserver_storage_objects") - total(metrics, 'apiserver_storage_objects{resource="events')
    return hosts | {"cluster": cluster}
