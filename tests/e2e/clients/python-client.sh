#!/usr/bin/env bash
# Python's kubernetes client, unmodified.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
python=
for candidate in python3 /usr/bin/python3; do "$candidate" -c 'import kubernetes' 2> /dev/null && python=$candidate && break; done
[[ $python ]] || skip "python's kubernetes client is not installed"
# Its creation must not be the first event of the watch.
eventually 60 k get configmap kube-root-ca.crt
"$python" - "$NS" <<'END'
import sys
from kubernetes import client, config, watch
ns = sys.argv[1]
config.load_kube_config()
core = client.CoreV1Api()
core.create_namespaced_config_map(ns, {"metadata": {"name": "from-python"}, "data": {"a": "1"}})
listed = core.list_namespaced_config_map(ns)
assert "from-python" in [m.metadata.name for m in listed.items]
core.patch_namespaced_config_map("from-python", ns, {"data": {"b": "2"}})
seen = None
for event in watch.Watch().stream(core.list_namespaced_config_map, ns, resource_version=listed.metadata.resource_version, timeout_seconds=5):
    seen = event
    break
assert seen and seen["type"] == "MODIFIED" and seen["object"].data == {"a": "1", "b": "2"}, seen
END
ok "python's kubernetes client lists, watches and patches"
