# Controllers retry the pods that a quota refuses.
{"seed":1,"servers":1}
[0,{"create":{"kind":"ResourceQuota","metadata":{"name":"none"},"spec":{"hard":{"pods":"0"},"scopes":["BestEffort"]}}}]
[2,{"expect":"ResourceQuota/none","has":{"status":{"hard":{"pods":"0"},"used":{"pods":"0"}}}}]

# A Job starts, and does not count refused pods.
[2,{"create":{"kind":"Job","metadata":{"name":"refused"}}}]
[2,{"expect":"Pod/*","count":0,"until":14}]
[2,{"expect":"Job/refused","has":{"status":{"active":null,"failed":null}},"by":3,"until":9}]
[5,{"expect":"Job/refused","has":{"status":{"startTime":null}},"count":0}]
[10,{"delete":"Job/refused"}]
[12,{"expect":"Job/refused","count":0}]

# A DaemonSet gets its pod once the quota allows one, and moves it under that quota.
[12,{"create":{"kind":"DaemonSet","metadata":{"name":"one"},"spec":{"template":{"spec":{"terminationGracePeriodSeconds":2,"nodeSelector":{"kubernetes.io/hostname":"node-1"}}}}}}]
[15,{"patch":"ResourceQuota/none","with":{"spec":{"hard":{"pods":"1"}}}}]
[28,{"expect":"Pod/one-*","has":{"spec":{"nodeName":"node-1"},"status":{"phase":"Running"}}}]
[28,{"patch":"DaemonSet/one","with":{"spec":{"template":{"spec":{"nodeSelector":{"kubernetes.io/hostname":"node-2"}}}}}}]
[45,{"expect":"Pod/one-*","has":{"spec":{"nodeName":"node-2"},"status":{"phase":"Running"}}}]
[45,{"expect":"Pod/*","count":1}]
[45,{"delete":"DaemonSet/one"}]
[45,{"delete":"ResourceQuota/none"}]
[45,{"expect":"DaemonSet/one","count":0,"by":55}]
[45,{"expect":"ResourceQuota/none","count":0,"by":55}]
