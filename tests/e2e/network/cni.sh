#!/usr/bin/env bash
# The reference CNI plugins as the pod network, plugins that misbehave, and plugins chained onto the built-in network.
# seconds: 15
# long: 45
# tags: own-lab
# shellcheck disable=SC2154 # own_lab sets $work
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/network.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/network.bash"
[[ -x /usr/lib/cni/bridge ]] || skip "containernetworking-plugins is not installed"
own_lab --cni bridge
one=$LAB/hosts/node-1 two=$LAB/hosts/node-2

pod() { # NAME NODE [ANNOTATIONS] [MORE OF THE SPEC] [PORTS]
  kubectl create -f - > /dev/null <<< "apiVersion: v1
kind: Pod
metadata: {name: $1, annotations: {${3:-}}}
spec: {nodeName: $2, terminationGracePeriodSeconds: 0, ${4:+$4,}
  containers: [{name: main, image: 'busybox:1.36', ports: [${5:-}], command: [sh, -c, 'hostname > /tmp/index.html; exec httpd -f -p 8081 -h /tmp']}]}"
}
ready() { kubectl wait --for=condition=Ready pod "$@" --timeout=90s > /dev/null; }
ip_of() { field "pod/$1" '{.status.podIP}'; }
put() { cat > "$1.new" && chmod 755 "$1.new" && mv "$1.new" "$1"; } # FILE
restart() { lab stop "$1" && lab start "$1"; }
# Addresses that host-local has given out, namespaces, and the node's records.
# shellcheck disable=SC2016 # for the host's shell
held() { on "$1" 'for all in /var/lib/cni/networks/*/[0-9]* /run/netns/* /var/lib/caravel/node/cni/*; do [ ! -e "$all" ] || printf x; done'; }

web_pods 1 2
pod limited node-1 'kubernetes.io/ingress-bandwidth: 10M' '' '{containerPort: 8081, hostPort: 8181}'
service far NodePort 80 'selector: {node: "2"}'
service near LoadBalancer 8090 'selector: {node: "1"}'
kubectl create ingress far --rule='/*=far:80' > /dev/null
ready limited
has "$(on node-1 'ip -brief link')" cni0
eventually 60 shows "$(ip_of on-1)" from_pod on-1 "$(ip_of on-2)" 8080 /cgi-bin/client
eventually 60 gives on-2 from_pod on-1 far 80
for client in on-1 limited; do eventually 60 gives on-1 from_pod $client near 8090; done
eventually 60 gives on-2 fetch "$(host_ip node-1)" "$(field service/far '{.spec.ports[0].nodePort}')"
eventually 60 gives on-1 fetch "$(host_ip node-2)" 8090
eventually 60 gives on-2 fetch "$(host_ip node-1)" 80
eventually 60 gives limited fetch "$(host_ip node-1)" 8181
has "$(on node-1 'iptables -t nat -S')" '--dport 8181'
has "$(on node-1 'tc qdisc')" 'rate 10Mbit'
ok "pods, Services, DNS, node ports, load balancers, Ingress, host ports and bandwidth limits work with the bridge plugin"

kubectl create -f - > /dev/null <<< 'apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web}
spec: {podSelector: {matchLabels: {node: "1"}}, ingress: [{from: [{podSelector: {matchLabels: {app: web}}}]}]}'
eventually 60 shows caravel-policy on node-1 "nft list tables"
eventually 60 fails_in_pod from_pod limited "$(ip_of on-1)" 8080
eventually 60 gives on-1 from_pod on-2 "$(ip_of on-1)" 8080
kubectl delete pod limited > /dev/null
eventually 60 gives xxx held node-1
ok "NetworkPolicy is enforced between neighbours on the plugin's bridge, and a deleted pod leaves nothing"
end_of_main_path

mv "$two/cni-conf/10-lab.conflist" "$work/list"
echo '{' | put "$two/cni-conf/00-broken.conflist"
event InvalidCNIConfig 00-broken.conflist
rm "$two/cni-conf/00-broken.conflist"
watch_shows 60 'NetworkPluginNotReady message:Network plugin returns error: cni plugin not initialized' node_condition node-2 Ready message
pod waiting node-2
pod host node-2 '' 'hostNetwork: true'
ready host
watch_shows 60 'NetworkNotReady: network is not ready' events_of waiting
put "$two/cni-bin/moody" << 'END'
#!/usr/bin/python3
import json, os, sys, time
config = json.load(sys.stdin)
if os.environ["CNI_COMMAND"] == "ADD":
    result, mood = config["prevResult"], config["runtimeConfig"]["io.kubernetes.cri.pod-annotations"].get("mood")
    if mood == "hang":
        open("/run/hanging", "w").close()
        time.sleep(600)
    elif mood == "crash":
        os.kill(os.getpid(), 9)
    elif mood and mood[0].isdigit():
        result["ips"][0]["address"] = mood + "/24"
    print(mood if mood == "nonsense" else json.dumps(result))
END
sed 's/{"type": "portmap"/{"type": "moody", "capabilities": {"io.kubernetes.cri.pod-annotations": true}}, &/' "$work/list" |
  put "$two/cni-conf/10-lab.conflist"
ready waiting
ok "without a valid configuration the node is NotReady and runs only host-network pods"

pod hang node-2 'mood: hang'
eventually 60 on node-2 'test -e /run/hanging'
pod crash node-2 'mood: crash'
pod nonsense node-2 'mood: nonsense'
pod twice node-2 "mood: $(ip_of on-2)"
pod calm node-2
ready calm
watch_shows 60 'plugin type="moody" failed (add): signal: 9' events_of crash
watch_shows 60 'invalid result "nonsense"' events_of nonsense
watch_shows 60 "returned the address $(ip_of on-2), which the pod" events_of twice
kubectl delete pod crash nonsense twice calm waiting host > /dev/null
lab kill node-2
kubectl delete pod hang --force > /dev/null 2>&1
lab start node-2
eventually 60 gives xxx held node-2
is "$(field pod/on-2 '{.status.containerStatuses[0].restartCount}')" 0
ok "plugins that hang, crash, print nonsense or repeat an address delay no other pod, and leak nothing when the daemon dies"

before=$(ip_of on-2)
lab reboot node-2
moved() { differs "$before" ip_of on-2 && gives on-2 from_pod on-1 far 80; }
eventually 90 moved
eventually 60 gives xxx held node-2
ok "a reboot is followed by a DEL"

printf 'disable-kube-proxy: true\ndisable-network-policy: true\n' >> "$two/etc/config.yaml"
restart node-2
pod alone node-2
ready alone
far=$(field service/far '{.spec.clusterIP}')
eventually 60 shows "$far" kubectl exec alone -- nslookup far.default.svc.cluster.local
lacks_rules() { local rules; rules=$(on node-2 "nft list ruleset") && [[ $rules == *caravel* && $rules != *"$far "* && $rules != *caravel-policy* ]]; }
eventually 60 lacks_rules
kubectl delete networkpolicy web > /dev/null
ok "a node that leaves Services and NetworkPolicy to the plugin has no rules for them, and still serves DNS"

# The configuration of the former network stays where it is.
sed -i 's/^pod-network: cni/pod-network: chained/' "$one/etc/config.yaml"
lab stop node-1
on node-1 'ip link delete cni0'
lab start node-1
watch_shows 60 SandboxChanged events_of on-1
eventually 60 gives 1 field pod/on-1 '{.status.containerStatuses[0].restartCount}'
own=$one/cni-conf/00-caravel.conflist
sed 's/{"type": "caravel"}/&, {"type": "bandwidth", "capabilities": {"bandwidth": true}}/' "$own" | put "$own"
pod chained node-1 'kubernetes.io/ingress-bandwidth: 20M'
ready chained
[[ $(on node-1 'tc qdisc') =~ dev\ cv[0-9a-f]+\ root.*rate\ 20Mbit ]] || die "the built-in network's link has no limit"
eventually 60 gives chained from_pod on-2 "$(ip_of chained)" 8081
# As Multus does: the cluster's network first, and then another under a second name.
put "$one/cni-bin/multi" << 'END'
#!/bin/sh -e
CNI_IFNAME=net1 /usr/lib/cni/bridge > /dev/null << CONFIG
{"cniVersion": "1.0.0", "name": "second", "type": "bridge", "bridge": "second0", "ipam": {"type": "host-local", "subnet": "192.0.2.0/24"}}
CONFIG
echo '{"cniVersion": "1.0.0"}' | /opt/cni/bin/caravel
END
echo '{"cniVersion": "1.0.0", "name": "multi", "type": "multi", "clusterNetwork": "caravel"}' | put "$one/cni-conf/00-multi.conf"
pod double node-1
ready double
has "$(kubectl exec double -- ip address show net1)" 'inet 192.0.2.'
eventually 60 gives on-2 from_pod double far 80
kubectl delete pod on-1 chained double > /dev/null
eventually 60 gives '' held node-1
ok "plugins chain onto the built-in network or delegate to it, and a pod gets a second interface"

kubectl annotate --overwrite servicecidr kubernetes network.caravel.io/pod-encryption=wireguard > /dev/null
watch_shows 60 'which needs the built-in network' node_condition node-2 Ready message
ok "a node on a plugin's network says that it cannot encrypt"
