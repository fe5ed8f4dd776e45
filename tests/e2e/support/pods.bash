# shellcheck shell=bash
# Pods of one container, in the namespace $NS.
# shellcheck disable=SC2034 # for the scripts
idle='command: [sh, -c, "echo hello; exec sleep 3600"]'

pod() { # NAME CONTAINER-FIELDS [SPEC-FIELDS]: of busybox, or of $image
  k create -f - > /dev/null << END
apiVersion: v1
kind: Pod
metadata: {name: $1}
spec: {terminationGracePeriodSeconds: 0, containers: [{name: main, image: "${image:-busybox:1.36}", $2}], ${3:-}}
END
}
ready() { k wait --for=condition=Ready "${@/#/pod/}" --timeout=90s > /dev/null; } # POD...
field() { k get "$1" -o "jsonpath={$2}"; }                                        # KIND/NAME JSONPATH
# Returns once the pod's node is back and knows the pod again.
restart_node_of() { # POD
  local node
  node=$(field "pod/$1" .spec.nodeName)
  lab kill "$node"
  lab start "$node"
  eventually 60 k exec "$1" -- true
}
