"""A kopf operator with admission webhooks, for webhooks.sh. It registers them itself."""
import os

import kopf

NAMESPACE, WORK = os.environ["NS"], os.environ["WORK"]
ONLY_OURS = {"labels": {"e2e": NAMESPACE}}


@kopf.on.startup()
def configure(settings, **_):
    settings.admission.managed = f"{NAMESPACE}.example.com"
    settings.admission.server = kopf.WebhookServer(
        addr="127.0.0.1", host="127.0.0.1",
        certfile=f"{WORK}/tls.crt", pkeyfile=f"{WORK}/tls.key", cafile=f"{WORK}/tls.crt")


@kopf.on.mutate("kettles", operations=["CREATE"], **ONLY_OURS)
def fill(spec, patch, **_):
    patch.spec["litres"] = spec.get("litres", 1)


@kopf.on.validate("kettles", **ONLY_OURS)
def limit(spec, warnings, **_):
    if spec["litres"] > 5:
        raise kopf.AdmissionError("too much water", code=422)
    if spec["litres"] > 2:
        warnings.append("this takes a while")


@kopf.on.mutate("", "v1", "pods", operations=["CREATE"], **ONLY_OURS)
def sign(userinfo, patch, **_):
    patch.metadata.annotations["creator"] = userinfo["username"]


@kopf.on.create("kettles")
def boil(spec, **_):
    return {"litres": spec["litres"]}
