# shellcheck shell=bash
# shellcheck disable=SC2154 # variables are shared with tests/bench/run and kubernetes.bash
# The section `pull` of tests/bench/run: one image from a registry on loopback into an empty store, by Caravel and by containerd.

registry=127.0.0.1:5000
pulled_image=$registry/bench:1

record_pull() { # ours|peer START-MS PEAK-KIB: once all files are unpacked
  local seconds found
  seconds=$(calc "($(now_ms) - $2) / 1000")
  found=$(find "$work/pulled" -type f -name 'file-*' | wc -l)
  ((found == image_files)) || { echo "$1: $found of $image_files files were unpacked"; return 1; }
  echo "{\"s\":$seconds,\"peak_mib\":$(calc "$3 / 1024" 1f)}" >> "$work/$1-pull"
}

empty_store() { rm -rf "$work/pulled" && mkdir "$work/pulled" && sync; }

pull_ours() {
  local start
  empty_store
  echo "mirrors: {\"$registry\": {endpoint: [\"http://$registry\"]}}" > "$work/registries.yaml"
  start=$(now_ms)
  inside /usr/bin/time --format %M --output "$work/peak" \
    "$program" image pull --config /dev/null --node-data-dir "$work/pulled" --registries "$work/registries.yaml" "$pulled_image" > /dev/null &&
    record_pull ours "$start" "$(< "$work/peak")"
}

# Through CRI, as the kubelet pulls: containerd then unpacks while it downloads, which `ctr` does not.
cri() { # METHOD: a call of the image service with the message on standard input
  curl --silent --include --noproxy '*' --http2-prior-knowledge --unix-socket "$work/pulled/socket" --header 'content-type: application/grpc' \
    --data-binary @- "http://localhost/runtime.v1.ImageService/$1" > "$work/cri-response" && grep -qa 'grpc-status: 0' "$work/cri-response"
}
pull_request() { # a gRPC frame with PullImageRequest { image { image: NAME } }
  local length=${#pulled_image}
  printf '%b%s' "$(printf '\\x%02x' 0 0 0 0 $((length + 4)) 10 $((length + 2)) 10 "$length")" "$pulled_image"
}

pull_containerd() {
  local daemon start status
  empty_store
  cat > "$work/containerd.toml" << END
version = 2
root = "$work/pulled/root"
state = "$work/pulled/state"
grpc.address = "$work/pulled/socket"
disabled_plugins = ["io.containerd.internal.v1.opt"]
plugins."io.containerd.grpc.v1.cri".cni.conf_dir = "$work/pulled/cni"
END
  nsenter -t "$namespace_holder" -n unshare --mount "$CONTAINERD/usr/bin/containerd" --config "$work/containerd.toml" > "$work/containerd.log" 2>&1 &
  daemon=$! && children+=($!)
  for _ in {1..300}; do printf '\0\0\0\0\0' | cri ListImages && break; sleep 0.1; done
  start=$(now_ms)
  pull_request | cri PullImage && record_pull peer "$start" "$(awk '/^VmHWM/ { print $2 }' "/proc/$daemon/status")"
  status=$?
  ((status == 0)) || tail -n 5 "$work/containerd.log"
  kill "$daemon" && wait "$daemon"
  unset 'children[-1]'
  return $status
}

bench_pull() {
  local megabytes=${IMAGE_MB:-500} image_files compressed server
  containerd_programs && hold_namespace || return
  echo "{version: 0.1, storage: {filesystem: {rootdirectory: $work/registry}}, http: {addr: '$registry'}}" > "$work/registry.yaml"
  nsenter -t "$namespace_holder" -n docker-registry serve "$work/registry.yaml" > "$work/registry.log" 2>&1 &
  server=$! && children+=($!)
  inside curl --silent --noproxy '*' --retry 30 --retry-delay 1 --retry-connrefused --output /dev/null "http://$registry/v2/" || return
  read -r image_files compressed < <(inside python3 "$top/tests/bench/push_image.py" "${pulled_image%:*}" "$megabytes" "$CONTAINERD/usr/bin/containerd") || return
  section "Pulling $megabytes MB in ten layers ($image_files files, $compressed MB of gzip) beside containerd $("$CONTAINERD/usr/bin/containerd" --version |
    cut -d' ' -f3)"
  for _ in $(rounds); do pull_ours && pull_containerd || return; done
  versus 'pull and unpack, s' pull s '' less 1.5
  versus 'peak resident, MiB' pull peak_mib '' less '<= 64 MiB'
  kill "$server" && wait "$server"
  unset 'children[-1]'
  rm -rf "$work"/{pulled,registry}
}
