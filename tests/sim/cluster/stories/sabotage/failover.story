# A dead node keeps its volumes.
{"seed":1,"servers":1,"sabotage":"failover"}
[0,{"user":"create","app":"ledger"}]
[10,{"fault":"crash","host":{"node-of":"ledger"},"seconds":45}]
