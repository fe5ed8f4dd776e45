# A creation that timed out without a quorum is committed when the quorum returns, so it must not be repeated.
{"seed":1,"servers":3}
[5,{"fault":"crash","host":{"server":2},"seconds":60}]
[6,{"user":"create","app":"shards"}]
[6,{"writes":1}]
[6,{"fault":"pause","host":{"server":3},"seconds":19}]
[40,{"expect":"Job/shards"}]
