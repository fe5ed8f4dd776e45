# A node that cannot read its containers' states for three minutes is not Ready.
{"seed":1,"servers":1}
[0,{"create":{"kind":"Pod","metadata":{"name":"a"},"spec":{"nodeName":"node-1"}}}]
[10,{"fault":"runtime","node":1,"hangs":true,"seconds":220}]
[11,{"patch":"Pod/a","with":{"metadata":{"labels":{"changed":"true"}}}}]
[11,{"expect":"Node/node-1","has":{"status":{"conditions":[{"type":"Ready","status":"True"}]}},"until":185}]
[186,{"expect":"Node/node-1","has":{"status":{"conditions":[{"type":"Ready","status":"False"}]}},"by":215}]
[231,{"expect":"Node/node-1","has":{"status":{"conditions":[{"type":"Ready","status":"True"}]}},"by":255}]
