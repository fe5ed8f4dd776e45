"""An example client of Caravel's gRPC API. See docs/reference/api.md.

  client.py scale NAMESPACE DEPLOYMENT REPLICAS
  client.py logs NAMESPACE POD      follows the log until the container exits
  client.py top NAMESPACE
  client.py delete NAMESPACE POD

It needs `pip install grpcio grpcio-reflection`, and uses kubectl's current context: a client certificate or a token.
"""
import base64
import json
import subprocess
import sys
from typing import Any

import grpc
from google.protobuf import json_format, message_factory
from google.protobuf.descriptor_pool import DescriptorPool
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

SERVICE = "caravel.cluster.v1.Objects"
DEPLOYMENTS = {"group": "apps", "version": "v1", "resource": "deployments"}
PODS = {"version": "v1", "resource": "pods"}


def connect() -> grpc.Channel:
    config = json.loads(subprocess.check_output(["kubectl", "config", "view", "--minify", "--flatten", "--output=json"]))
    cluster, user = config["clusters"][0]["cluster"], config["users"][0]["user"]
    pems = (cluster.get("certificate-authority-data"), user.get("client-key-data"), user.get("client-certificate-data"))
    credentials = grpc.ssl_channel_credentials(*(pem and base64.b64decode(pem) for pem in pems))
    if "token" in user:
        credentials = grpc.composite_channel_credentials(credentials, grpc.access_token_call_credentials(user["token"]))
    return grpc.secure_channel(cluster["server"].removeprefix("https://"), credentials)


class Objects:
    """Learns the service's messages by reflection. Stubs generated from objects.proto work as well."""

    def __init__(self, channel: grpc.Channel) -> None:
        self.channel = channel
        self.service = DescriptorPool(ProtoReflectionDescriptorDatabase(channel)).FindServiceByName(SERVICE)

    def call(self, name: str, metadata: tuple[tuple[str, str], ...] = (), /, **fields: Any) -> Any:
        """The response, or an iterator of responses for a streaming method."""
        method = self.service.FindMethodByName(name)
        request, response = map(message_factory.GetMessageClass, (method.input_type, method.output_type))
        kind = self.channel.unary_stream if method.server_streaming else self.channel.unary_unary
        stub = kind(f"/{SERVICE}/{name}", request.SerializeToString, response.FromString)
        return stub(json_format.ParseDict(fields, request()), metadata=metadata, timeout=None if method.server_streaming else 60)


def main(arguments: list[str]) -> None:
    match arguments:
        case ["scale", namespace, name, replicas]:
            scale = Objects(connect()).call("UpdateScale", resource=DEPLOYMENTS, namespace=namespace, name=name, replicas=replicas)
            print(f"deployment/{name} scaled to {scale.replicas}")
        case ["logs", namespace, name]:
            for chunk in Objects(connect()).call("StreamPodLogs", namespace=namespace, name=name, follow=True):
                sys.stdout.buffer.write(chunk.data)
                sys.stdout.buffer.flush()
        case ["top", namespace]:
            for pod in Objects(connect()).call("ListPodMetrics", namespace=namespace).pods:
                for container in pod.containers:
                    print(pod.name, container.name, f"{container.usage.cpu_nanocores // 10**6}m", f"{container.usage.memory_bytes >> 10}Ki")
        case ["delete", namespace, name]:
            Objects(connect()).call("DeleteObject", resource=PODS, namespace=namespace, name=name)
            print(f"pod/{name} deleted")
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except grpc.RpcError as error:
        sys.exit(f"{error.code().name}: {error.details()}")
