# A killed daemon's delayed status write must not replace its successor's.
{"seed":8,"servers":1}
[0,{"fault":"writes","of":"kubelet","are":"slow","seconds":1}]
[0,{"create":{"kind":"Pod","metadata":{"name":"a"},"spec":{"nodeName":"node-1"}}}]
[1,{"fault":"kill","host":{"node":1},"seconds":1}]
[1,{"expect":"Pod/a","has":{"status":{"phase":"Running"}},"by":10,"until":20}]
