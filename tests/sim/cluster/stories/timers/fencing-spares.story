# Neither an election nor a restart of the node's daemon stops a pod that runs under the lease.
{"seed":1,"servers":3}
[0,{"user":"create","app":"orders"}]
[10,{"expect":"Pod/orders-*","has":{"status":{"containerStatuses":[{"ready":true,"restartCount":0}]}},"until":50}]
[10,{"fault":"crash","host":"leader","seconds":60}]
[30,{"fault":"kill","host":{"node-of":"orders"},"seconds":4}]
