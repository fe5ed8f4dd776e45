# The keys of a node in this release, beside those that a lab sets. One line each.
node-label: [kept=yes, rack=a]
node-taint: ["kept=yes:PreferNoSchedule"]
node-data-dir: /var/lib/caravel/node
image-dir: [/var/lib/caravel/node/images]
image-gc-high-threshold: 100
image-gc-low-threshold: 99
registries: /etc/caravel/registries.yaml
bridge: kept0
mtu: 1400
resolv-conf: /etc/resolv.conf
balancer-port: 16444
max-pods: 50
kubelet-port: 11250
