# A pod stays initialized while its init containers run again.
{"seed":1,"servers":1}
[0,{"create":{"kind":"Pod","metadata":{"name":"a"},"spec":{"nodeName":"node-1","initContainers":[{"name":"setup"}]}}}]
[0,{"expect":"Pod/a","has":{"status":{"conditions":[{"type":"Initialized","status":"True"}]}},"by":10,"until":30}]
[15,{"fault":"crash","host":{"node":1},"seconds":1}]
