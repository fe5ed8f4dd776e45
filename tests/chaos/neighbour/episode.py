"""One run of one load: it draws its sizes, sends objects and requests, records the responses, and deletes what it created."""

import json
import random
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from typing import TypeVar

from api import ERRORS, INTERRUPTED, Client, Failure, Object, until

from neighbour import objects
from neighbour.cluster import NODES, Cluster
from neighbour.tenant import Tenant, wait_until_ready
from neighbour.verdict import Outcome, Result, classify

T = TypeVar("T")


class Episode:
    def __init__(self, load: str, seed: int, lap: int, hold: float, cluster: Cluster, tenant: Tenant, other: Tenant) -> None:
        self.cluster, self.tenant, self.other, self.hold_seconds = cluster, tenant, other, hold
        self.name, self.result = f"{load.replace('_', '-')}-{lap}", Result(load)
        # Independent of timing and of other loads, so that one load can be replayed alone.
        self.random = random.Random(f"{seed}/{load}/{lap}")
        self.node = self.choice("node", NODES)
        self.server = tenant.servers[self.choice("server", cluster.servers)]
        self.api = Client(self.server)
        # Closed before the objects are deleted.
        self.held = ExitStack()
        self.kinds: dict[str, None] = {}

    def choice(self, what: str, options: Sequence[T]) -> T:
        self.result.choices[what] = chosen = options[int(self.random.random() * len(options))]
        return chosen

    def size(self, what: str, least: int, most: int) -> int:
        """A third of the draws give `most`."""
        self.result.choices[what] = size = min(most, self.random.randint(least, most + (most - least) // 2))
        return size

    def record(self, outcome: Outcome, detail: str = "") -> bool:
        self.result.outcomes[outcome] += 1
        if outcome is Outcome.INVALID and not self.result.problems:
            self.result.problems.append(f"neither accepted nor refused by a limit: {detail[:500]}")
        return outcome is Outcome.ACCEPTED

    def request(self, method: str, path: str, body: Object | bytes | None = None, media: str = "", guard: str = "") -> str | None:
        """A part of the load. Returns the response if the request was accepted."""
        try:
            status, text = self.api.request(method, path, body, media)
        except ERRORS:
            self.record(Outcome.UNANSWERED)
            return None
        message = text if status < 300 or not text.startswith("{") else json.loads(text).get("message", "")
        return text if self.record(classify(status, message, guard), f"{method} {path}: {status} {message[:500]}") else None

    def own(self, body: Object) -> str:
        """Marks an object for deletion, and returns the path to create it at."""
        body["metadata"]["labels"]["episode"] = self.name
        self.kinds[body["kind"]] = None
        return self.tenant.path(body["kind"])

    def create(self, body: Object, guard: str = "") -> bool:
        """A part of the load. Returns whether it was accepted."""
        return self.request("POST", self.own(body), body, guard=guard) is not None

    def prepare(self, body: Object) -> None:
        """Creates what the load needs, and does not count it as load."""
        path = self.own(body)

        def attempt() -> tuple[int, str] | None:
            status, text = self.api.request("POST", path, body)
            return None if status == 429 or status > 500 else (status, text)

        response = until(f"POST {path}", attempt)
        # After 409, an earlier attempt was applied.
        if response and response[0] >= 300 and response[0] != 409:
            self.record(Outcome.INVALID, f"POST {path}: {response[0]} {response[1]}")
            raise Failure(f"could not create a {body['kind']}")

    def pod(self, main: Object | None = None, suffix: str = "", **fields: object) -> Object:
        return objects.pod(self.name + suffix, main, nodeSelector=objects.on(self.node), **fields)

    def start(self, pod: Object) -> str:
        """Prepares a pod and waits until it is ready. Returns its path."""
        self.prepare(pod)
        path = self.tenant.path("Pod", pod["metadata"]["name"])
        wait_until_ready(self.api, path)
        return path

    def expect(self, what: str, path: str, condition: Callable[[Object], object]) -> None:
        """Waits for proof that an accepted object was acted on."""
        until(what, lambda: condition(self.api.get(path)))

    def turns(self, pause: float = 0) -> Iterator[int]:
        """Counts while the load is held. A loop over it must draw no sizes, since its length depends on the machine."""
        end, turn = time.monotonic() + self.hold_seconds, 0
        while True:
            yield turn
            turn += 1
            if INTERRUPTED.wait(pause) or time.monotonic() > end:
                return

    def hold(self) -> None:
        INTERRUPTED.wait(self.hold_seconds)

    def delete(self, kind: str) -> None:
        path = f"{self.tenant.path(kind)}?labelSelector=episode%3D{self.name}"
        self.api.write("DELETE", path)
        until(f"the deletion of {path}", lambda: not self.api.get(f"{path}&limit=1")["items"])

    def run(self) -> Result:
        self.result.began = time.monotonic()
        with closing(self.api):
            try:
                with self.held:
                    LOADS[self.result.load](self)
            except ERRORS as error:
                self.result.incomplete = repr(error)[:700]
            try:
                for kind in self.kinds:
                    self.delete(kind)
            except Failure as error:
                self.result.problems.append(str(error)[:500])
        self.result.ended = time.monotonic()
        return self.result


Load = Callable[[Episode], None]
LOADS: dict[str, Load] = {}


def load(function: Load) -> Load:
    LOADS[function.__name__] = function
    return function
