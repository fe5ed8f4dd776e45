# shellcheck shell=bash
# Replaces the hosts of a lab by machines with Kubernetes' own programs. Whatever stops or deletes an installation must run through `inside`.
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
# shellcheck source=tests/e2e/support/own-lab.bash
source "$here/../support/own-lab.bash"
# shellcheck source=tests/e2e/migration/checks.bash
source "$here/checks.bash"
programs=(kube-{apiserver,controller-manager,scheduler,proxy} kubelet kubeadm etcd containerd)
grep -q ' cgroup ' /proc/self/mounts || skip 'needs cgroup v1'
[[ -x /usr/lib/cni/bridge ]] || skip 'needs the reference CNI plugins'
for program in runc strace jq; do command -v $program > /dev/null || skip "needs $program"; done
"$here/../../../deploy/setup/install-tools" "${programs[@]}" || skip "needs Kubernetes' programs, etcd and containerd"

address() { awk -v host="$1" '$2 == host { print $1 }' "$LAB/hosts/$1/hosts"; } # HOST
inside() { # HOST COMMAND...
  # If the machine has exited, another process may have its ID.
  # shellcheck disable=SC2016
  lab exec "$1" -- nsenter --all --target "$(< "$work/$1/pid")" env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin TMPDIR=/run \
    sh -c '[ -d /run/units ] && exec "$@"' - "${@:2}"
}
write() { inside "$1" install -D -m "${3:-600}" /dev/stdin "$2"; } # HOST PATH [MODE]

start_machines() { # HOST...
  local host program
  # The machines share one copy of each program that must be a regular file.
  mkdir "$work/programs"
  cp "$CARAVEL" "$work/programs/caravel"
  cp "$(dirname "$(realpath "$(command -v containerd)")")"/{containerd,containerd-shim-runc-v2,ctr} "$work/programs"
  for host; do lab reboot --no-start "$host" > /dev/null; done
  for host; do
    mkdir -p "$work/$host/bin"
    ln "$work/programs/caravel" "$work/$host/bin"
    cp "$here"/{systemctl,interrupt} "$work/$host/bin"
    for program in "${programs[@]}" kubectl; do
      [[ $program == containerd ]] || ln -s "$(realpath "$(command -v "$program")")" "$work/$host/bin/$program"
    done
    setsid "$CARAVEL" lab exec --dir "$LAB" "$host" -- "$here/machine" "$work/$host" &> "$LAB/logs/machine-$host.log" < /dev/null &
    eventually 30 test -s "$work/$host/pid"
  done
}

containerd_config() { # CNI-DIRECTORY
  cat << END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/library/pause:3.9"
restrict_oom_score_adj = true
cni = { bin_dir = "/usr/lib/cni", conf_dir = "$1" }
END
}
kubelet_config() { # SOCKET
  cat << END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: false}}
clusterDNS: [10.43.0.10]
clusterDomain: cluster.local
containerRuntimeEndpoint: unix://$1
failCgroupV1: false
failSwapOn: false
volumePluginDir: /var/lib/volume-plugins
evictionHard: {memory.available: 100Mi}
imageGCHighThresholdPercent: 100
END
}
bridge_config() { # CIDR
  echo '{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "cni0", "isDefaultGateway": true,
    "ipam": {"type": "host-local", "subnet": "'"$1"'"}}]}'
}
import_images() { # HOST CTR SOCKET [ARCHIVE...]
  local image
  eventually 60 inside "$1" test -S "$3"
  for image in "$IMAGES"/{busybox,pause}.tar "${@:4}"; do inside "$1" "$2" --address "$3" --namespace k8s.io images import - < "$image" > /dev/null; done
}
