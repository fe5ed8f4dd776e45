"""The differences that docs/reference/differences.md explains as `node/NAME`. Run as a program, it checks that both have the same names."""

import re
import sys
from dataclasses import dataclass
from pathlib import Path

from ..cluster import Json

MANUAL = Path(__file__).parents[3] / "docs/reference/differences.md"
OLD = "containerd-1"  # This rule holds only beside containerd 1 and its runc.


@dataclass(frozen=True)
class Rule:
    name: str
    pattern: str  # For the whole of `key: caravel <> kubelet`. Each value is in quotes, or is `None`.
    pods: str = ".*"
    kubelet: str = ""  # One of the kubelet's observations must contain this pattern.


BOTH = "['\"].* <> ['\"].*"
CONTAINER = r"status@\w+/\w+Statuses/[\w-]+"
FILE = r"(log:\w+|look)/file"
MOUNT = r"log:\w+/mount"
# The kubelet has not started the container, so nothing of its run can be compared.
RUN = r"(log:c|status@\w+/(phase|conditions|containerStatuses)|event/(Normal/Started|Warning/Failed))\b.*"

RULES = [
    Rule("early-start", r"status@stuck/podIPs?: .* <> None", kubelet="event/Warning/FailedMount"),
    Rule("early-start", r"event/Normal/Pulled/.* <> None", kubelet="event/Warning/(FailedMount|FailedCreatePodSandBox)|ContainerCreating"),
    Rule("running-hook", r"(log:c|status@hanging/(phase|podIPs?|conditions/PodReadyToStartContainers/status|containerStatuses/c/.*)): .*", "hook-post-hangs"),
    Rule("capability-prefix", r"log:c/status/Cap(Prm|Eff|Bnd):: .*", "caps-prefixed"),
    Rule("pause-process", r"log:c/processes: 'own=other first=.* 65535:65535' <> 'own=other first=/pause .*"),
    Rule("carriage-return", r"(all|timestamps|since-time|log:c): .*\\r\\n.* <> .*", "log-(options|tty)"),
    Rule("mount-point", RUN, "random-.*|sub-path-in-config|volume-over-etc", "error mounting .* (read-only file system|not a directory)"),
    Rule("relative-directory", RUN, kubelet="Cwd must be an absolute path"),
    Rule("image-group", r"log:c/status/(Gid|Groups):: '[\d ]*5678[\d ]*' <> '0[\d ]*'", "user-numeric|random-.*"),
    Rule("volume-mode", rf"{FILE}/v/\S+: 'directory (2?)755 (\S+)' <> 'directory [123]?777 \3'"),
    Rule("volume-mode", r"log:c/cwd: '(/v/\S+) 2?755 (\S+)' <> '\1 [123]?777 \2'"),
    Rule("volume-mount", rf"{MOUNT}/\S+: 'tmpfs (r[ow]),nosuid,nodev,(.*)' <> 'tmpfs \1,\2'"),
    Rule("volume-mount", rf"{MOUNT}/\S+: 'tmpfs ro,nosuid,nodev,(.*)size=262144k.*' <> 'tmpfs ro,\1size=1572864k.*'"),
    Rule("volume-mount", rf"{MOUNT}/v/\S+: '(?!tmpfs)\w+ ro,\S+( master)?' <> 'tmpfs ro,\S+( master)? rw,size=.*'"),
    Rule("own-cgroup", r"log:c/cgroups/(own|memory-mount|mounted): .*"),
    Rule("own-cgroup", rf"{MOUNT}/sys/fs/cgroup: 'tmpfs .*' <> 'tmpfs .*'"),
    Rule("core-size", r"(log:c|look)/limit/core-file-size: .*"),
    Rule("empty-input", r"(log:c|calls)/process/fd-0: 'flags=[02] tty=0 pipe=-1' <> 'flags=[02] tty=0 pipe=-1'"),
    Rule("abandoned-exec", r"abandoned: '0\\n.* <> '1\\n'", "exec-results"),
    Rule("overdue-hook", r"event/Warning/FailedPreStopHook/\S+: None <> .*", "hook-pre-too-long"),
    Rule("short-body", r"(ready/short-body: 'true' <> 'false'|event/Warning/Unhealthy/\S+\{short-body\}: None <> .*)", "probe-answers"),
    Rule("surviving-oom", rf"{CONTAINER}/state/terminated/reason: 'Completed' <> 'OOMKilled'", "oom-child"),
    Rule("final-status", rf"{CONTAINER}/lastState\b.*", "crash-then-success"),
    Rule("final-status", rf"({CONTAINER}/\S+|log:c): .*", "(disk|volume)-over-limit|evict-.*", "ContainerStatusUnknown|unable to retrieve container logs"),
    Rule("final-status", r"status@debugged/ephemeralContainerStatuses/e/(state|lastState)\b.*", "ephemeral-fails"),
    Rule("final-status", r"status@end/conditions/\w*Ready/(reason|message): .*", "stop-while-pending"),
    Rule("status-fields", r"status@end/(conditions/.*|hostIPs?): .* <> None", "reject-.*|sysctl-unsafe"),
    Rule("status-fields", rf"{CONTAINER}/(resources|allocatedResources)\b\S*: .* <> None", kubelet="/state/waiting/|ContainerStatusUnknown"),
    Rule("status-fields", r"status@\w+/ephemeralContainerStatuses/e/started: 'false' <> None"),
    Rule("status-fields", rf"{CONTAINER}/state/waiting/message: .* <> None", kubelet="FailedCreatePodSandBox"),
    Rule("status-fields", rf"{CONTAINER}/image: '.*@DIGEST' <> 'sha256:\w+'"),
    Rule("source-annotations", r"log:c/keys: 'note' <> 'kubernetes.io/config.seen kubernetes.io/config.source note'"),
    Rule("statistics", r"(summary|cadvisor)/\S+: 'present' <> None"),
    Rule("statistics", r"(summary/(\S*(io\.time|\.psi\.\S+|swapAvailableBytes)|memory.availableBytes)|cadvisor/container_(cpu_load_|pressure_|tasks_state)\S*): None <> 'present'"),
    Rule("wording", rf"event/(Warning/(Failed|FailedMount|FailedCreatePodSandBox|FailedP\w+Hook|InspectFailed|Evicted|OutOfcpu)|Normal/Killing)/\S+: {BOTH}"),
    Rule("wording", rf"event/Warning/Unhealthy/\S+: {BOTH}", "probe-(grpc-refused|missing-command|no-shebang|unknown-port)"),
    Rule("wording", r"event/Normal/Pulled/\S+: '(Successfully pulled .* size:) \d+ bytes.' <> '\1 \d+ bytes.'"),
    Rule("wording", rf"status@\S+/message: {BOTH}"),
    Rule("wording", rf"{CONTAINER}/state/terminated/message: None <> 'The container could not be located .*"),
    Rule("wording", rf"log:c: {BOTH}", "command-no-(interpreter|shebang)|deadline-pending"),
    Rule("wording", rf"(missing|no-shebang|not-executable): {BOTH}", "exec-results"),
    Rule("later-kubelet", r"event/Normal/Pulled/\S+: '.* already present on machine and can be accessed by the pod' <> '.* already present on machine'"),
    Rule("later-kubelet", r"event/Normal/Resize(Started|Completed)/pod: '.*"),
    Rule("later-kubelet", r"status@\w+/(allocatedResources|resources)\b\S*: .* <> None"),
    Rule("later-kubelet", r"request/User-Agent:: 'kube-probe/1.\d+' <> 'kube-probe/1.\d+'"),
    Rule("lab-host", r"log:c/(network/(addresses|routes)|sysctl/net.ipv[46].conf.eth0.(arp_notify|accept_dad|accept_ra)|file/dev/kmsg): .*"),
    Rule("lab-host", rf"log:c/etc/hosts: {BOTH}", "(see|dns)-host-network"),
    Rule("lab-host", rf"{MOUNT}/v/data: 'tmpfs ro,nosuid,nodev,relatime' <> 'tmpfs ro,relatime'", "claim-read-only"),
    Rule("lab-host", rf"{MOUNT}/(dev|proc|sys)\b.*", "see-user-namespace"),
    Rule(OLD, rf"{CONTAINER}/user/\S+: .* <> None"),
    Rule(OLD, rf"{CONTAINER}/volumeMounts/\w+/recursiveReadOnly: 'Enabled' <> 'Disabled'"),
    Rule(OLD, rf"{CONTAINER}/state/terminated/exitCode: '255' <> '1'", "command-no-(interpreter|shebang)"),
    Rule(OLD, r"log:c/call/(io_uring_setup|process_vm_readv|name_to_handle_at|fchmodat2): .*", "see-(calls-seccomp|restricted)"),
]


def explain(pod: str, record: Json, is_old: bool) -> tuple[set[str], dict[str, str]]:
    """Returns the names of the rules that explain a difference, and the remaining differences by key."""
    ours, theirs = record["caravel"], record["kubelet"]
    reference = "\n".join(f"{key}: {value}" for key, value in theirs.items())
    rules = [rule for rule in RULES if (is_old or rule.name != OLD) and re.fullmatch(rule.pods, pod) and re.search(rule.kubelet, reference)]
    names, rest = set(), {}
    for key in ours | theirs:
        if ours.get(key) != theirs.get(key):
            difference = f"{key}: {ours.get(key)!r} <> {theirs.get(key)!r}"
            if key.startswith("log:") and str(ours.get(key)).replace("\r\n", "\n") == theirs.get(key):
                names.add("carriage-return")
            elif name := next((rule.name for rule in rules if re.fullmatch(rule.pattern, difference)), None):
                names.add(name)
            else:
                rest[key] = difference
    return names, rest


if __name__ == "__main__":
    documented = set(re.findall(r"^\| `node/([\w-]+)` \|", MANUAL.read_text(), re.MULTILINE))
    if unpaired := documented ^ {rule.name for rule in RULES}:
        sys.exit(f"only one of {MANUAL} and {__file__} has: {', '.join(sorted(unpaired))}")
