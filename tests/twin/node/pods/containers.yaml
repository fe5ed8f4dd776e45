# What a container sees
see-default: {c: {command: [look, environment, names, mounts, devices, identity, limits, streams, cgroup, cgroups, network, root, processes, /var/run/secrets]}}
see-sysctls: {c: {command: [look, sysctls]}}
see-process: {c: {command: [calls]}}
see-process-user: {c: {command: [calls], securityContext: *user, stdin: true}}
see-process-tty: {c: {command: [calls], tty: true, stdin: true}}
see-tty: {c: {command: [look, environment, devices, streams, mounts], tty: true, securityContext: *user}}
see-calls: {c: {command: [calls, system]}}
see-calls-seccomp: {c: {command: [calls, system], securityContext: {seccompProfile: {type: RuntimeDefault}}}}
see-restricted:
  c: {run: look identity mounts streams names; calls system; calls-setuid, securityContext: {<<: *user, runAsNonRoot: true, readOnlyRootFilesystem: true,
    allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}, seccompProfile: {type: RuntimeDefault}}}
see-setuid: {c: {command: [calls-setuid], securityContext: *user}}
see-privileged: {c: {command: [look, identity, mounts, devices, cgroups], securityContext: {privileged: true}}}
see-privileged-user: {c: {command: [look, identity], securityContext: {<<: *user, privileged: true, seccompProfile: {type: RuntimeDefault}}}}
see-host-network: {spec: {hostNetwork: true}, c: {command: [look, environment, names, mounts]}}
see-shared-pids: {spec: {shareProcessNamespace: true, securityContext: *user}, c: {command: [look, processes]}}
see-user-namespace: {needs: containerd 2, spec: {hostUsers: false}, volumes: *every-volume, c: {command: [look, identity, mounts, names, /v], mounts: *every-mount}}
see-exec:
  c: {run: *idle, securityContext: *user, workingDir: /tmp, env: [{name: A, value: b}], resources: *small}
  steps: [*ready, {look: k exec $POD -- look environment identity limits streams cgroup}, {calls: k exec $POD -- calls}, {system: k exec $POD -- calls system},
    {tty: "script -qec \"stty cols 90 rows 30; kubectl -n $NS exec -it $POD -- sh -c 'sleep 2; calls; look environment streams'\" /dev/null < <(sleep 30) | tr -d '\\0'"}]

# Users and capabilities
user-named: {c: {image: "twin:named", command: [look, identity, environment, /app]}}
user-numeric: {c: {image: "twin:numeric", command: [look, identity]}}
user-unknown-name: {c: {image: "twin:stranger", command: [id]}, steps: *stuck}
user-not-in-passwd: {c: {command: [look, identity], securityContext: {runAsUser: 4321}}}
user-in-passwd: {c: {command: [look, identity], securityContext: {runAsUser: 1000}}}
user-over-image-group: {c: {image: "twin:numeric", command: [look, identity], securityContext: {runAsUser: 1000}}}
user-only-group: {c: {image: "twin:named", command: [look, identity], securityContext: {runAsGroup: 3000}}}
user-only-group-root: {c: {command: [look, identity], securityContext: {runAsGroup: 3000}}}
user-groups: {spec: {securityContext: {<<: *user, fsGroup: 4000, supplementalGroups: [6000, 5000, 3000]}}, c: {command: [look, identity]}}
user-groups-strict: {needs: containerd 2, spec: {securityContext: {<<: *user, supplementalGroups: [5000], supplementalGroupsPolicy: Strict}}, c: {command: [look, identity]}}
user-non-root-root: {c: {command: [id], securityContext: {runAsNonRoot: true}}, steps: *stuck}
user-non-root-named: {c: {image: "twin:named", securityContext: {runAsNonRoot: true}}, steps: *stuck}
caps-add-drop: {c: {command: [look, identity], securityContext: {capabilities: {add: [NET_ADMIN, sys_ptrace, CHOWN], drop: [CHOWN, MKNOD]}}}}
caps-prefixed: {c: {command: [look, identity], securityContext: {capabilities: {add: [CAP_NET_ADMIN], drop: [CAP_NET_RAW]}}}}
caps-unknown: {c: {command: [look, identity], securityContext: {capabilities: {add: [NO_SUCH], drop: [all]}}}}
caps-all-but: {c: {command: [look, identity], securityContext: {capabilities: {add: [ALL], drop: [SYS_ADMIN]}}}}
caps-of-user: {c: {command: [look, identity], securityContext: {<<: *user, capabilities: {add: [NET_BIND_SERVICE], drop: [ALL]}}}}
seccomp-missing: {c: {command: [id], securityContext: {seccompProfile: {type: Localhost, localhostProfile: absent.json}}}, steps: *stuck}
sysctl-safe:
  spec: {securityContext: {sysctls: [{name: net.ipv4.ip_local_port_range, value: 2000 3000}, {name: net/ipv4/tcp_keepalive_time, value: "77"}]}}
  c: {run: sysctl net.ipv4.ip_local_port_range net.ipv4.tcp_keepalive_time}
sysctl-unsafe: {spec: {securityContext: {sysctls: [{name: net.core.somaxconn, value: "999"}]}}, c: {command: [id]}}
sysctl-bad-value: {spec: {securityContext: {sysctls: [{name: net.ipv4.tcp_syncookies, value: many}]}}, c: {command: [id]}, steps: *no-sandbox}

# Commands and environment
command-of-image: {c: {image: "twin:named"}}
command-only-args: {c: {image: "twin:named", args: [a, "$(A)", "$(X)", "$$(X)", "$(", "$(MY_DB_SERVICE_PORT)", ""], env: [{name: X, value: x}]}}
command-none: {c: {image: "twin:bare"}, steps: *stuck}
command-without-path: {c: {image: "twin:bare", command: [look, environment]}}
command-missing: {c: {command: [absent]}}
command-missing-path: {c: {command: [/bin/absent]}}
command-not-executable: {c: {command: [/etc/passwd]}}
command-directory: {c: {command: [/etc]}}
command-no-shebang: {c: {command: [no-shebang]}}
command-no-interpreter: {c: {command: [no-interpreter]}}
command-relative: {c: {command: [./look, identity], workingDir: /bin}}
command-own-path: {c: {command: [look], env: [{name: PATH, value: "/opt:$(PATH)"}]}}
command-new-directory: {c: {command: [look, identity], workingDir: /new/deep, securityContext: {<<: *user, readOnlyRootFilesystem: true}}}
command-directory-is-file: {c: {command: [id], workingDir: /etc/passwd}}
command-relative-directory: {c: {command: [pwd], workingDir: tmp}}
env-sources:
  metadata: {labels: {app: x}, annotations: {note: "two\nlines"}}
  c:
    command: [look, environment]
    resources: {requests: {cpu: 15m, memory: 33M}, limits: {cpu: 1500m, memory: 100M}}
    envFrom: [{configMapRef: {name: cm}}, {secretRef: {name: secret}, prefix: S_}, {configMapRef: {name: absent, optional: true}}]
    env:
    - {name: EARLY, value: "$(LATE) $(a) $(S_pass)"}
    - {name: LATE, value: first}
    - {name: LATE, value: "$(LATE) second"}
    - {name: HOSTNAME, value: mine}
    - {name: MY_DB_PORT, value: mine}
    - {name: EMPTY}
    - {name: OPTIONAL, valueFrom: {secretKeyRef: {name: secret, key: absent, optional: true}}}
    - {name: IPS, valueFrom: {fieldRef: {fieldPath: status.podIPs}}}
    - {name: HOST_IPS, valueFrom: {fieldRef: {fieldPath: status.hostIPs}}}
    - {name: NOTE, valueFrom: {fieldRef: {fieldPath: "metadata.annotations['note']"}}}
    - {name: NO_LABEL, valueFrom: {fieldRef: {fieldPath: "metadata.labels['absent']"}}}
    - {name: CPU, valueFrom: {resourceFieldRef: {resource: limits.cpu}}}
    - {name: MILLI, valueFrom: {resourceFieldRef: {resource: requests.cpu, divisor: 1m}}}
    - {name: MEMORY, valueFrom: {resourceFieldRef: {resource: limits.memory, divisor: 1Mi}}}
    - {name: DISK, valueFrom: {resourceFieldRef: {resource: requests.ephemeral-storage}}}
env-order:
  spec: {enableServiceLinks: false}
  c: {image: "twin:named", command: [env], env: [{name: Z, value: "1"}, {name: A, value: pod}, {name: M, value: "2"}]}
  steps: [*ended, {log: k logs $POD | grep -v KUBERNETES | sort}]
env-default-limits:
  c: {run: 'echo $CPU $((MEMORY > 0))', env: [{name: CPU, valueFrom: {resourceFieldRef: {resource: limits.cpu}}}, {name: MEMORY, valueFrom: {resourceFieldRef: {resource: limits.memory}}}]}
env-missing-key: {c: {command: [id], env: [{name: A, valueFrom: {configMapKeyRef: {name: cm, key: absent}}}]}, steps: *stuck}
env-missing-secret: {c: {command: [id], envFrom: [{secretRef: {name: absent}}]}, steps: *stuck}
env-binary-key: {c: {command: [id], env: [{name: A, valueFrom: {configMapKeyRef: {name: cm, key: bin}}}]}, steps: *stuck}
env-arrives:
  c: {run: echo $a, envFrom: [{configMapRef: {name: late}}]}
  steps: [{wait: ConfigError}, {create: k create configmap late --from-literal=a=here}, *ended, *logs]

# Names
name-subdomain: {spec: {hostname: web, subdomain: headless, hostAliases: [{ip: 192.0.2.1, hostnames: [a, b]}]}, c: {run: look names; hostname -f; echo $HOSTNAME}}
name-fqdn: {spec: {hostname: web, subdomain: headless, setHostnameAsFQDN: true}, c: {run: look names; echo $HOSTNAME}}
name-fqdn-too-long: {spec: {hostname: a-name-that-is-too-long-with-its-domain, subdomain: headless, setHostnameAsFQDN: true}, c: {command: [hostname]}, steps: *no-sandbox}
name.with.dots: {c: {command: [look, names]}}
name-that-is-longer-than-sixty-three-characters-and-is-cut-off-at-a-dash: {c: {command: [look, names]}}
dns-default: {spec: {dnsPolicy: Default}, c: {command: [look, names]}}
dns-none: {spec: {dnsPolicy: None, dnsConfig: {nameservers: [10.43.0.10], searches: [a.test., b.test], options: [{name: ndots, value: "2"}]}}, c: {command: [look, names]}}
dns-merged: {spec: {dnsConfig: {nameservers: [10.43.0.10], searches: [cluster.local, x.test, .], options: [{name: ndots, value: "1"}]}}, c: {command: [look, names]}}
dns-empty-option: {spec: {dnsPolicy: Default, dnsConfig: {options: [{name: single-request-reopen, value: ""}]}}, c: {command: [look, names]}}
dns-host-network: {spec: {hostNetwork: true, hostname: other, dnsPolicy: ClusterFirstWithHostNet, hostAliases: [{ip: 192.0.2.1, hostnames: [a]}]}, c: {run: look names; echo $HOSTNAME}}
hosts-edited:
  init: {first: {run: "echo '192.0.2.9 added' >> /etc/hosts; echo 'options rotate' >> /etc/resolv.conf"}}
  c: {command: [look, names]}
hosts-mounted:
  volumes: {cm: {configMap: {name: cm}}}
  c: {command: [look, names], volumeMounts: [{name: cm, mountPath: /etc/hosts, subPath: a}, {name: cm, mountPath: /etc/resolv.conf, subPath: b.conf}]}
