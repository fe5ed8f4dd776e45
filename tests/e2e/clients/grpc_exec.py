"""Commands in a container over gRPC."""

from collections.abc import Iterable
from queue import SimpleQueue
from random import Random
from typing import Any

import grpc
from caravel.cluster.v1.objects_pb2 import ExecRequest
from grpc_calls import TALKER, VIEWER, Metadata, objects


def start(script: str, **options: Any) -> Any:
    return ExecRequest(start=TALKER | {"command": ["sh", "-c", script]} | options)


def collect(responses: Iterable[Any]) -> tuple[bytes, bytes, int]:
    *output, last = responses
    assert last.WhichOneof("output") == "exit_code", last
    return b"".join(each.stdout for each in output), b"".join(each.stderr for each in output), last.exit_code


def run(*requests: Any, metadata: Metadata = ()) -> tuple[bytes, bytes, int]:
    return collect(objects.Exec(iter(requests), metadata=metadata, timeout=60))


def refused(code: str, text: str, *requests: Any, metadata: Metadata = ()) -> None:
    try:
        outcome = run(*requests, metadata=metadata)
    except grpc.RpcError as error:
        assert error.code().name == code and text in error.details(), error
        return
    raise AssertionError(f"{requests} succeeded: {outcome}")


assert run(start("echo out; echo err >&2; exit 7")) == (b"out\n", b"err\n", 7)
assert run(start("", command=["echo", "a b&c=%20é", "$HOME"])) == ("a b&c=%20é $HOME\n".encode(), b"", 0)
data = Random(0).randbytes(5 << 20)
pieces = [ExecRequest(stdin=data[offset : offset + 65536]) for offset in range(0, len(data), 65536)]
assert run(start("cat", stdin=True), *pieces) == (data, b"", 0)
print("ok   exec: both streams, the exit code, and more input than a request may hold")

inputs: SimpleQueue[Any] = SimpleQueue()
session = objects.Exec(iter(inputs.get, None), timeout=60)
inputs.put(start("cat; echo closed", stdin=True))
inputs.put(ExecRequest(stdin=b"a"))
assert next(session).stdout == b"a"
inputs.put(ExecRequest(close_stdin=True))
assert collect(session) == (b"closed\n", b"", 0)
inputs.put(None)

inputs = SimpleQueue()
session = objects.Exec(iter(inputs.get, None), timeout=60)
inputs.put(start('until [ "$(stty size)" = "43 132" ]; do sleep 0.1; done; read -r word; echo "got $word" >&2; exit 3', stdin=True, tty=True))
inputs.put(ExecRequest(resize={"width": 132, "height": 43}))
inputs.put(ExecRequest(stdin=b"typed\n"))
output, errors, code = collect(session)
inputs.put(None)
assert output.endswith(b"got typed\r\n") and (errors, code) == (b"", 3), (output, errors, code)
print("ok   exec: a dialogue, and a terminal with its size")

refused("PERMISSION_DENIED", 'cannot create resource "pods/exec"', start("true"), metadata=VIEWER)
refused("NOT_FOUND", '"absent" not found', start("true", name="absent"))
refused("INVALID_ARGUMENT", "container other", start("true", container="other"))
refused("INVALID_ARGUMENT", "command", start("", command=[]))
refused("INVALID_ARGUMENT", "start", ExecRequest(stdin=b"early"))
refused("INVALID_ARGUMENT", "start")
refused("INVALID_ARGUMENT", "stdin", start("sleep 5"), ExecRequest(stdin=b"unasked"))
print("ok   exec: RBAC and invalid requests")
