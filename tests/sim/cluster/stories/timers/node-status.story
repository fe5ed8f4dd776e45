# A node corrects its own status and that of its pods, long before its periodic report.
{"seed":1,"servers":1}
[0,{"create":{"kind":"Pod","metadata":{"name":"steady"},"spec":{"nodeName":"node-3"}}}]

[2,{"expect":"Node/node-2","has":{"status":{"nodeInfo":{"kubeletVersion":"v1.0.0"}}},"by":3}]
[2,{"patch":"Node/node-2/status","with":{"status":{"nodeInfo":{"kubeletVersion":"v1.0.0"}}}}]
[4,{"expect":"Node/node-2","has":{"status":{"nodeInfo":{"kubeletVersion":"v1.0.0"}}},"count":0,"by":15,"until":20}]

[10,{"expect":"Pod/steady","has":{"status":{"conditions":[{"type":"Ready","status":"True"}]}}}]
[10,{"expect":"Pod/steady","has":{"status":{"containerStatuses":[{"restartCount":7}]}},"by":11}]
[10,{"patch":"Pod/steady/status","with":{"status":{"containerStatuses":[{"name":"main","image":"v1","imageID":"","ready":true,"restartCount":7,"state":{"running":{}}}]}}}]
[12,{"expect":"Pod/steady","has":{"status":{"containerStatuses":[{"restartCount":0}]}},"until":20}]
