# shellcheck shell=bash
# Starts a cluster in k3s's layout on three servers and a node, and points KUBECONFIG to it.
# shellcheck disable=SC2154 # machines.bash sets $here, and own-lab.bash $work
: "${POSTGRES_IMAGES:=/var/lib/caravel-lab/images-postgres}"
IMAGE=postgres "$here/../../../deploy/images/make-images" "$POSTGRES_IMAGES" > /dev/null || skip "needs Debian's PostgreSQL packages"
own_lab --servers 3 --nodes 1
servers=(server-{1,2,3}) hosts=(server-{1,2,3} node-1)
data=/var/lib/rancher/k3s tls=$work/tls
start_machines "${hosts[@]}"

mkdir "$tls"
new_key() { openssl ecparam -name prime256v1 -genkey -noout -out "$tls/$1.key"; }
issue() { # NAME CA SUBJECT [EXTENSION]
  new_key "$1"
  openssl req -new -key "$tls/$1.key" -subj "$3" | openssl x509 -req -CA "$tls/$2.crt" -CAkey "$tls/$2.key" -set_serial $RANDOM -days 2 \
    -extfile <(echo "${4:-extendedKeyUsage=clientAuth}") -out "$tls/$1.crt" 2> /dev/null
}
kubeconfig() { # CERTIFICATE URL
  cat << END
{apiVersion: v1, kind: Config, current-context: it, contexts: [{name: it, context: {cluster: it, user: it}}],
  clusters: [{name: it, cluster: {server: "$2", certificate-authority-data: "$(base64 -w 0 "$tls/server-ca.crt")"}}],
  users: [{name: it, user: {client-certificate-data: "$(base64 -w 0 "$tls/$1.crt")", client-key-data: "$(base64 -w 0 "$tls/$1.key")"}}]}
END
}
for ca in server-ca client-ca; do
  new_key $ca
  openssl req -x509 -key "$tls/$ca.key" -subj /CN=k3s-$ca -days 2 -out "$tls/$ca.crt"
done
openssl genrsa -out "$tls/service.key" 2048 2> /dev/null
names=IP:127.0.0.1 members='' api=https://$(address server-1):6443
for host in "${servers[@]}"; do names+=,IP:$(address "$host") members+=${members:+,}$host=http://$(address "$host"):2380; done
issue serving server-ca /CN=kube-apiserver "subjectAltName=$names"
issue admin client-ca /O=system:masters/CN=system:admin
issue proxy client-ca /CN=system:kube-proxy

# A node often keeps this directory on another disk.
inside node-1 sh -c 'mkdir -p /var/lib/disk/kubelet && ln -s disk/kubelet /var/lib/kubelet'
for index in "${!hosts[@]}"; do
  host=${hosts[index]} role=server unit=k3s url=https://127.0.0.1:6443
  [[ $host == server-* ]] || role=agent unit=k3s-agent url=$api
  issue "$host" client-ca "/O=system:nodes/CN=system:node:$host"
  mkdir -p "$work/$host/lib/rancher/k3s"/{data/1a2b/bin,server}
  ln -s 1a2b "$work/$host/lib/rancher/k3s/data/current"
  ln "$work/programs"/{containerd*,ctr} "$work/$host/lib/rancher/k3s/data/current/bin"
  write "$host" /usr/local/bin/k3s 755 < "$here/k3s"
  printf '#!/bin/sh\ntouch /run/uninstalled\n' | write "$host" "/usr/local/bin/$unit-uninstall.sh" 755
  echo "address=$(address "$host") api=$url members=$members" | write "$host" /etc/rancher/stand-in
  echo "node-ip: $(address "$host")" | write "$host" /etc/rancher/k3s/config.yaml
  printf '[Service]\nExecStart=/usr/local/bin/k3s \\\n    %s \\\n\t%s \\\n\n' $role "'--kubelet-arg=max-pods=77'" |
    write "$host" /etc/systemd/system/$unit.service
  write "$host" $data/agent/server-ca.crt < "$tls/server-ca.crt"
  for part in crt key; do write "$host" $data/agent/client-kubelet.$part < "$tls/$host.$part"; done
  # Unlike the administrator's kubeconfig, this one names its files.
  write "$host" $data/agent/kubelet.kubeconfig << END
{apiVersion: v1, kind: Config, current-context: it, contexts: [{name: it, context: {cluster: it, user: it}}],
  clusters: [{name: it, cluster: {server: "$url", certificate-authority: $data/agent/server-ca.crt}}],
  users: [{name: it, user: {client-certificate: $data/agent/client-kubelet.crt, client-key: $data/agent/client-kubelet.key}}]}
END
  kubeconfig proxy "$url" | write "$host" $data/agent/kubeproxy.kubeconfig
  kubelet_config /run/k3s/containerd/containerd.sock | write "$host" $data/agent/kubelet.yaml
  containerd_config $data/agent/etc/cni/net.d | write "$host" $data/agent/etc/containerd/config.toml
  bridge_config "10.42.$index.0/24" | write "$host" $data/agent/etc/cni/net.d/10-pods.conflist
  if [[ $role == server ]]; then
    cp -r "$tls" "$work/$host/lib/rancher/k3s/server"
    kubeconfig admin "$url" | write "$host" /etc/rancher/k3s/k3s.yaml
  fi
  inside "$host" systemctl enable --now $unit
done
for host in "${servers[@]}"; do import_images "$host" $data/data/current/bin/ctr /run/k3s/containerd/containerd.sock; done
import_images node-1 $data/data/current/bin/ctr /run/k3s/containerd/containerd.sock "$POSTGRES_IMAGES/postgres.tar"
export KUBECONFIG=$LAB/k3s.yaml
kubeconfig admin "$api" > "$KUBECONFIG"
kubeconfig node-1 "$api" > "$work/kubelet.yaml"
for index in "${!hosts[@]}"; do
  eventually 300 kubectl patch node "${hosts[index]}" \
    --patch $'metadata: {finalizers: [wrangler.cattle.io/node]}\n'"spec: {podCIDR: 10.42.$index.0/24, podCIDRs: [10.42.$index.0/24]}"
done
kubectl label nodes "${servers[@]}" node-role.kubernetes.io/control-plane=true > /dev/null
eventually 120 kubectl get serviceaccount default
