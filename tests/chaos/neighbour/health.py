"""Caps the memory of each host's daemons, and observes what must not change: processes, Raft terms and nodes' readiness."""

import os
import re
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from api import ERRORS, Client, Failure
from lab import Lab
from sample import hierarchies, read, total

from neighbour.repeat import repeating
from neighbour.verdict import Sample, State, judge_state

MEMORY_CAP = 2**30
COMMANDS = {"server", "node", "dns", "ingress", "balancer"}
# Seconds. What happens between two observations still shows: a process ID, a term and a transition time do not change back.
INTERVAL = 3


def memory_cgroup(lab: Lab, host: str) -> Path:
    """The one in which the host's daemon starts, and with it what the daemon starts. Pods are elsewhere."""
    for root in hierarchies():
        cgroup = root / lab.cgroup / host / "system"
        if (cgroup / "memory.stat").exists():
            return cgroup
    raise Failure("this machine has no memory cgroup controller")


def members(cgroup: Path) -> set[int]:
    return {int(pid) for path, _, _ in os.walk(cgroup) for pid in read(Path(path, "cgroup.procs")).split()}


def cap_memory(lab: Lab) -> None:
    # Those of cgroup v1, then of v2. The files for swap may be absent.
    limits = {"limit_in_bytes": MEMORY_CAP, "memsw.limit_in_bytes": MEMORY_CAP, "max": MEMORY_CAP, "swap.max": 0}
    for host in lab.addresses:
        cgroup = memory_cgroup(lab, host)
        if lab.daemon(host) not in members(cgroup):
            raise Failure(f"the daemon of {host} is not in {cgroup}")
        for name, limit in limits.items():
            if (file := cgroup / f"memory.{name}").exists():
                file.write_text(str(limit))


def number(text: str, key: str) -> int:
    found = re.search(rf"^{key}\s+(\d+)", text, re.MULTILINE)
    return int(found[1]) if found else 0


def daemons(cgroup: Path) -> dict[str, int]:
    """By command. The oldest counts, since a child has its parent's command line until it executes its own."""
    found = []
    for pid in members(cgroup):
        arguments, stat = read(Path(f"/proc/{pid}/cmdline")).split("\0"), read(Path(f"/proc/{pid}/stat"))
        if stat and len(arguments) > 1 and arguments[1] in COMMANDS:
            started = int(stat.rpartition(")")[2].split()[19])
            found.append((started, arguments[1], pid))
    return {command: pid for _, command, pid in sorted(found, reverse=True)}


class Monitor:
    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        # Each with the time in which it first appeared.
        self.problems: dict[str, Sample] = {}
        self.observed = time.monotonic()
        self.peak_mib: dict[str, int] = {}
        self.last = self.observe()

    def report(self, problem: str) -> None:
        if problem not in self.problems:
            print(f"  {problem}")
            self.problems[problem] = Sample("observe", self.observed, time.monotonic() - self.observed)

    def observe(self) -> State:
        state = State()
        for host in self.lab.addresses:
            cgroup = memory_cgroup(self.lab, host)
            state.oom_kills[host] = number(read(cgroup / "memory.oom_control") + read(cgroup / "memory.events"), "oom_kill")
            for command, pid in daemons(cgroup.parent).items():
                name = f"{host} {command}"
                state.processes[name] = pid
                self.peak_mib[name] = max(self.peak_mib.get(name, 0), number(read(Path(f"/proc/{pid}/status")), "RssAnon:") // 1024)
        for name, server in self.lab.servers.items():
            try:
                with closing(Client(server)) as api:
                    state.terms[name] = int(total(api.text("/metrics"), "caravel_raft_term"))
                    nodes = api.get("/api/v1/nodes")["items"]
            except ERRORS as error:
                self.report(f"{name} did not respond to its administrator: {error!r}")
                continue
            for node in nodes:
                ready = next(it for it in node["status"]["conditions"] if it["type"] == "Ready")
                state.ready[node["metadata"]["name"]] = (ready["status"], ready["lastTransitionTime"])
        return state

    def check(self) -> None:
        began, state = time.monotonic(), self.observe()
        for problem in judge_state(self.last, state):
            self.report(problem)
        self.observed = began
        self.last = State(state.processes, state.oom_kills, self.last.terms | state.terms, self.last.ready | state.ready)

    @contextmanager
    def running(self) -> Iterator[None]:
        with repeating({self.check: INTERVAL}):
            yield
        self.check()

    def summary(self) -> str:
        return "most anonymous memory seen, MiB: " + ", ".join(f"{name} {mib}" for name, mib in sorted(self.peak_mib.items()))
