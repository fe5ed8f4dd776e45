# An init container that exits with 0 because a shutdown stopped it has not done its work.
{"seed":5,"servers":1}
[0,{"create":{"kind":"Pod","metadata":{"name":"a"},"spec":{"nodeName":"node-1","initContainers":[{"name":"setup"}]}}}]
[3,{"fault":"shutdown","node":1,"seconds":2}]
[3,{"writes":2}]
[3,{"fault":"kill","host":{"node":1},"seconds":1}]
[3,{"expect":"Pod/a","has":{"status":{"phase":"Running"}},"by":60}]
