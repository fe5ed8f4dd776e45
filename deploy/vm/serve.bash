# shellcheck shell=bash
# shellcheck disable=SC2154,SC2034 # `run` has the variables
# Runs a command of this machine against the virtual machine's cluster, so that the command itself is not emulated. Part of `run`.
# The command and qemu share a network namespace that has only loopback, which the virtual machine reaches as 10.0.2.2.
#   VM_IMAGES=DIR       docker archives that the node has from the start
#   VM_MIRROR=ENDPOINT  its mirror for every registry

stage_served() {
  local image
  for image in ${VM_IMAGES:+"$VM_IMAGES"/*.tar}; do
    run_program "$program" image import --node-data-dir "$root/var/lib/caravel/node" "$image" > /dev/null
  done
  [[ -z ${VM_MIRROR:-} ]] || echo "mirrors: {'*': {endpoint: ['$VM_MIRROR']}}" > "$root/opt/vm/registries.yaml"
}

serve() { # COMMAND...
  local namespace=caravel-vm-$$ machine status=0
  ip netns add "$namespace"
  # shellcheck disable=SC2064 # expanded now, since the variable is local
  trap "ip netns pids $namespace | xargs -r kill; ip netns delete $namespace; clean" EXIT
  ip -n "$namespace" link set lo up
  launcher=(ip netns exec "$namespace") memory=4096 nic=hostfwd=tcp:127.0.0.1:6443-10.0.2.15:6443
  { boot "$here/served.sh" && ((!failed)); } &
  machine=$!
  until grep -q 'CARAVEL-VM: serving' "$work/console.log"; do
    kill -0 "$machine" 2> /dev/null || fail "the cluster did not start; see $work/console.log"
    sleep 1
  done
  (umask 077 && mkdir -p "$work/data" && tar -xf "$work/returned" -C "$work/data")
  local -x KUBECONFIG=$work/data/kubeconfig.yaml
  sed -i 's|server: .*|server: https://127.0.0.1:6443|' "$KUBECONFIG"
  "${launcher[@]}" "$@" || status=$?
  "${launcher[@]}" kubectl create configmap vm-done > /dev/null
  wait "$machine" || fail "the node failed its checks; see $work/console.log"
  return "$status"
}
