# The default grace period, a toleration and the pressure transition period, which the labs shorten.
{"seed":1,"servers":1}
[0,{"create":{"kind":"Deployment","metadata":{"name":"moved"},"spec":{"template":{"spec":{"affinity":{"nodeAffinity":{"preferredDuringSchedulingIgnoredDuringExecution":[{"weight":100,"preference":{"matchFields":[{"key":"metadata.name","operator":"In","values":["node-1"]}]}}]}}}}}}}]
[0,{"create":{"kind":"Pod","metadata":{"name":"patient"},"spec":{"nodeName":"node-1","tolerations":[{"operator":"Exists"}]}}}]
[0,{"create":{"kind":"Pod","metadata":{"name":"greedy"},"spec":{"nodeName":"node-2"}}}]
[9,{"expect":"Pod/*","has":{"status":{"conditions":[{"type":"Ready","status":"True"}]}},"count":3}]

# The last heartbeat is up to 10 s old. The grace period is 50 s, and the toleration 30 s.
[10,{"fault":"pause","host":{"node":1},"seconds":100}]
[10,{"expect":"Node/node-1","has":{"status":{"conditions":[{"type":"Ready","status":"True"}]}},"until":49}]
[10,{"expect":"Node/node-1","has":{"status":{"conditions":[{"type":"Ready","status":"Unknown"}]}},"by":66,"until":109}]
[10,{"expect":"Pod/patient","has":{"status":{"conditions":[{"type":"Ready","status":"False"}]}},"by":66,"until":109}]
[10,{"expect":"Pod/moved-*","has":{"metadata":{"deletionTimestamp":null},"spec":{"nodeName":"node-1"}},"until":79}]

# A node measures its memory every 10 s, and the simulation's transition period is 30 s.
[11,{"fault":"pressure","node":2,"seconds":15}]
[11,{"expect":"Pod/greedy","has":{"status":{"phase":"Failed","reason":"Evicted"}},"by":26}]
[11,{"expect":"Node/node-2","has":{"spec":{"taints":[{"key":"node.kubernetes.io/memory-pressure"}]}},"by":23,"until":45}]
[68,{"expect":"Node/node-2","has":{"spec":{"taints":[]}}}]

[105,{"expect":"Pod/moved-*","has":{"status":{"conditions":[{"type":"Ready","status":"True"}]}}}]

# The node returns, and the pod that stayed is ready again without flapping.
[110,{"expect":"Node/node-1","has":{"spec":{"taints":[]},"status":{"conditions":[{"type":"Ready","status":"True"}]}},"by":125,"until":135}]
[110,{"expect":"Pod/patient","has":{"status":{"conditions":[{"type":"Ready","status":"True"}]}},"by":125,"until":135}]
[135,{"expect":"Event/patient.*","has":{"reason":"NodeNotReady"}}]
[135,{"expect":"Event/patient.*","has":{"reason":"NodeNotReady","count":1}}]
