# shellcheck shell=bash
# Starts one server with kubeadm's certificates and static pods, and points KUBECONFIG to it.
# shellcheck disable=SC2154 # own-lab.bash sets $work
own_lab --nodes 1
host=server-1 socket=/run/containerd/containerd.sock
lab stop node-1
start_machines $host
ln "$work/programs"/{containerd*,ctr} "$work/$host/bin"

containerd_config /etc/cni/net.d | write $host /etc/containerd/config.toml
printf '[Service]\nExecStart=/usr/local/bin/containerd\n' | write $host /etc/systemd/system/containerd.service
inside $host systemctl enable --now containerd
import_images $host ctr $socket "$IMAGES/redis.tar"
bridge_config 10.244.0.0/24 | write $host /etc/cni/net.d/10-pods.conflist
echo 'cni-bin-dir: /usr/lib/cni' | write $host /etc/caravel/config.yaml

# No registry has the control plane's images here, so its containers run the machine's programs.
for program in kube-{apiserver,controller-manager,scheduler}; do
  write $host "/etc/patches/$program+json.yaml" << END
- {op: replace, path: /spec/containers/0/image, value: "busybox:1.36"}
- {op: replace, path: /spec/containers/0/command/0, value: /usr/local/bin/$program}
- {op: add, path: /spec/containers/0/command/0, value: /host}
- {op: add, path: /spec/containers/0/command/0, value: chroot}
- {op: add, path: /spec/containers/0/volumeMounts/-, value: {name: host, mountPath: /host}}
- {op: add, path: /spec/volumes/-, value: {name: host, hostPath: {path: /}}}
END
done
write $host /etc/kubeadm.yaml << END
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: $(address $host)}
nodeRegistration: {name: $host, criSocket: "unix://$socket"}
patches: {directory: /etc/patches}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: $(kubeadm version --output short | grep -oE '^v[0-9.]+')
controllerManager: {extraArgs: [{name: flex-volume-plugin-dir, value: /var/lib/volume-plugins}]}
etcd: {external: {endpoints: ["http://localhost:2379"]}}
networking: {podSubnet: 10.244.0.0/16}
END
for phase in certs kubeconfig control-plane; do inside $host kubeadm init phase $phase all --config /etc/kubeadm.yaml > /dev/null; done
write $host /etc/kubernetes/manifests/etcd.yaml << 'END'
apiVersion: v1
kind: Pod
metadata: {name: etcd, namespace: kube-system}
spec:
  hostNetwork: true
  volumes: [{name: host, hostPath: {path: /}}]
  containers:
  - {name: etcd, image: "busybox:1.36", command: [chroot, /host, /usr/local/bin/etcd, --data-dir, /var/lib/etcd], volumeMounts: [{name: host, mountPath: /host}]}
END
{ kubelet_config $socket && echo 'staticPodPath: /etc/kubernetes/manifests'; } | write $host /var/lib/kubelet/config.yaml
printf '[Service]\nExecStart=/usr/local/bin/kubelet --config /var/lib/kubelet/config.yaml --kubeconfig /etc/kubernetes/kubelet.conf\n' |
  write $host /etc/systemd/system/kubelet.service
inside $host systemctl enable --now kubelet

export KUBECONFIG=$LAB/admin.conf
inside $host cat /etc/kubernetes/admin.conf > "$KUBECONFIG"
eventually 240 inside $host kubectl --kubeconfig /etc/kubernetes/super-admin.conf create clusterrolebinding kubeadm:cluster-admins \
  --clusterrole cluster-admin --group kubeadm:cluster-admins
eventually 120 kubectl label node $host node-role.kubernetes.io/control-plane=
eventually 120 kubectl get serviceaccount default
