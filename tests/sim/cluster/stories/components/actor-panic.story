# A pod's actor restarts after a panic, even if the runtime cannot be read at the first attempt.
{"seed":1,"servers":1}
[0,{"create":{"kind":"Pod","metadata":{"name":"a"},"spec":{"nodeName":"node-1","activeDeadlineSeconds":35}}}]
[10,{"fault":"runtime","node":1,"hangs":false,"seconds":15}]
[11,{"patch":"Pod/a","with":{"metadata":{"labels":{"changed":"true"}}}}]
[11,{"expect":"Node/node-1","has":{"status":{"conditions":[{"type":"Ready","status":"True"}]}},"until":40}]
[30,{"expect":"Pod/a","has":{"status":{"phase":"Failed"}},"by":70}]
