# A Recreate Deployment keeps its healthy pod while another is stranded on a failed node, and one with `nodeName` piles up no pods there.
{"seed":1,"servers":1}
[0,{"create":{"kind":"Deployment","metadata":{"name":"solo"},"spec":{"strategy":{"type":"Recreate"},"template":{"spec":{"affinity":{"nodeAffinity":{"preferredDuringSchedulingIgnoredDuringExecution":[{"weight":100,"preference":{"matchFields":[{"key":"metadata.name","operator":"In","values":["node-1"]}]}}]}}}}}}}]
[0,{"create":{"kind":"Deployment","metadata":{"name":"pinned"},"spec":{"template":{"spec":{"nodeName":"node-1"}}}}}]
[9,{"expect":"Pod/*","has":{"spec":{"nodeName":"node-1"},"status":{"phase":"Running"}},"count":2}]

[10,{"fault":"pause","host":{"node":1},"seconds":130}]
[10,{"expect":"Pod/pinned-*","until":139}]
[110,{"patch":"Deployment/solo","with":{"spec":{"template":{"metadata":{"labels":{"version":"2"}}}}}}]
[110,{"expect":"Pod/solo-*","has":{"metadata":{"deletionTimestamp":null},"status":{"phase":"Running"}},"until":139}]
[110,{"expect":"Pod/solo-*","has":{"metadata":{"labels":{"version":"2"}}},"count":0,"until":139}]
[115,{"expect":"Deployment/solo","has":{"status":{"conditions":[{"reason":"NodeUnreachable"}]}}}]

# Both go on when the node returns.
[140,{"expect":"Pod/solo-*","has":{"metadata":{"labels":{"version":"2"}},"status":{"phase":"Running"}},"by":200}]
[140,{"expect":"Pod/pinned-*","has":{"metadata":{"deletionTimestamp":null},"status":{"phase":"Running"}},"by":200}]
