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
overlay: always
vxlan-port: 4789
pod-manifest-path: /etc/caravel/pods
eviction-soft: ["memory.available<1Mi"]
eviction-soft-grace-period: [memory.available=1m30s]
eviction-max-pod-grace-period: 30
eviction-minimum-reclaim: [nodefs.available=2Mi]
eviction-pressure-transition-period: 1m
shutdown-grace-period: 0s
pod-max-pids: 4096
allowed-unsafe-sysctls: [net.core.somaxconn, "kernel.msg*"]
