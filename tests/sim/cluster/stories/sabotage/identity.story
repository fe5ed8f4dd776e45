# Pods are deleted by force.
{"seed":1,"servers":1,"sabotage":"identity"}
[0,{"user":"create","app":"cache"}]
[10,{"fault":"kill","host":{"node":1},"seconds":100}]
[10,{"fault":"kill","host":{"node":2},"seconds":100}]
