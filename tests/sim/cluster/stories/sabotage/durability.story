# The enforcer aborts no mount, so a dead writer's last write arrives when the partition heals.
{"seed":1,"servers":1,"sabotage":"durability"}
[0,{"user":"create","app":"ledger"}]
[10,{"fault":"storage","host":{"node-of":"ledger"},"seconds":35}]
[10,{"fault":"cut","host":{"node-of":"ledger"},"one_way":false,"seconds":35}]
