# Apart from objects.yaml, because its CRD must be established first.
apiVersion: example.com/v1
kind: Sail
metadata: { name: main }
spec:
  cloth: "<img src=x onerror=alert(1)>"
  "\e[31m<b>key</b>": [null, [1], { link: { kind: Pod, name: page }, text: not a link }]
  rigging: { reefPoints: [{ height: 2, lines: [port, starboard] }] }
