# A revocation names every pod.
{"seed":1,"servers":1,"sabotage":"bystander"}
[0,{"user":"create","app":"ledger"}]
[0,{"user":"create","app":"exporter"}]
[10,{"fault":"crash","host":{"node-of":"ledger"},"seconds":30}]
