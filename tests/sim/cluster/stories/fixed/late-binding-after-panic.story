# A scheduler that restarts in the same term waits for the undecided bindings of its earlier run.
{"seed":1,"servers":3}
[5,{"fault":"crash","host":{"server":2},"seconds":60}]
[6,{"user":"create","app":"render"}]
[6,{"writes":2}]
[6,{"fault":"pause","host":{"server":3},"seconds":19}]
[21,{"fault":"panic","host":{"server":1},"component":2}]
[40,{"expect":"Job/render"}]
