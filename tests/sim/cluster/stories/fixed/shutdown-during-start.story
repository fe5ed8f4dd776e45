# A shutdown waits for a container that is starting, and unmounts its volume only afterwards.
{"seed":6,"servers":1}
[0,{"patch":"Node/node-2","with":{"spec":{"unschedulable":true}}}]
[0,{"patch":"Node/node-3","with":{"spec":{"unschedulable":true}}}]
[0,{"patch":"Node/node-4","with":{"spec":{"unschedulable":true}}}]
[0,{"patch":"Node/node-5","with":{"spec":{"unschedulable":true}}}]
[1,{"user":"create","app":"orders"}]
[15,{"fault":"exit","app":"orders"}]
[15,{"writes":0}]
[15,{"fault":"shutdown","node":1,"seconds":2}]
[20,{"expect":"Node/node-1"}]
