# A Node that never sends a heartbeat has the whole grace period.
{"seed":1,"servers":1}
[0,{"create":{"kind":"Node","metadata":{"name":"mute"}}}]
[0,{"expect":"Node/mute","has":{"status":{"conditions":[{"type":"Ready","status":"Unknown"}]}},"by":65}]
