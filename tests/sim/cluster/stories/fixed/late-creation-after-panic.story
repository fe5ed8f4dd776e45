# Controllers that restart in the same term wait for the undecided writes of their earlier run.
{"seed":1,"servers":3}
[5,{"fault":"crash","host":{"server":2},"seconds":60}]
[6,{"user":"create","app":"shards"}]
[6,{"writes":1}]
[6,{"fault":"pause","host":{"server":3},"seconds":19}]
[21,{"fault":"panic","host":{"server":1},"component":1}]
[40,{"expect":"Job/shards"}]
