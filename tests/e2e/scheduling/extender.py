"""A scheduler extender for scheduler.sh. It refuses node a, prefers node c, and allows preemption only on node b."""
import json
import subprocess
import sys
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer


def answer(verb, args):
    if verb == "/names":
        return {"nodenames": args["NodeNames"], "failedNodes": None}
    if verb == "/filter":
        kept = [node for node in args["Nodes"]["items"] if node["metadata"]["name"] != "a"]
        return {"Nodes": {"items": kept}, "FailedNodes": {"a": "no licence here"}, "Error": ""}
    if verb == "/prioritize":
        return [{"Host": "c", "Score": 10}]
    if verb == "/preempt":
        pods = [{"UID": pod["metadata"]["uid"]} for pod in args["NodeNameToVictims"]["b"]["Pods"]]
        return {"NodeNameToMetaVictims": {"b": {"Pods": pods}}}
    if verb == "/bind":
        metadata = {"name": args["PodName"], "uid": args["PodUID"], "annotations": {"bound-by": "extender"}}
        binding = {"apiVersion": "v1", "kind": "Binding", "metadata": metadata, "target": {"name": args["Node"]}}
        command = ["kubectl", "-n", args["PodNamespace"], "create", "--validate=false", "-f", "-"]
        subprocess.run(command, input=json.dumps(binding).encode(), check=True)
        return {}
    return None


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        result = answer(self.path, json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
        self.send_response(500 if result is None else 200)
        self.end_headers()
        self.wfile.write(json.dumps(result).encode())


ThreadingTCPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
