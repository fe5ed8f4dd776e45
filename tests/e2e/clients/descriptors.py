"""The gRPC descriptors of a release, so that a client speaks as one that was compiled against it."""
from google.protobuf.descriptor_pb2 import FileDescriptorSet
from google.protobuf.descriptor_pool import DescriptorPool


def record(path, pool, services):
    """Writes the files that define `services`, each after those that it imports."""
    files = FileDescriptorSet()

    def add(file):
        for imported in file.dependencies:
            add(imported)
        if all(file.name != known.name for known in files.file):
            file.CopyToProto(files.file.add())

    for service in sorted(services):
        add(pool.FindServiceByName(service).file)
    with open(path, "wb") as out:
        out.write(files.SerializeToString())


def parts(described, path=()):
    """Every method, field and enum value, with its place."""
    for kind in ("service", "message_type", "nested_type", "enum_type"):
        for inner in getattr(described, kind, ()):
            yield from parts(inner, (*path, inner.name))
    for kind in ("method", "field", "value"):
        yield from ((path, str(part)) for part in getattr(described, kind, ()))


def load(path, served):
    """The recorded descriptors. Fails where the pool `served` lacks a part of them, or has changed one."""
    with open(path, "rb") as file:
        files = FileDescriptorSet.FromString(file.read()).file
    pool = DescriptorPool()
    for old in files:
        new = type(old)()
        served.FindFileByName(old.name).CopyToProto(new)
        lost = set(parts(old)) - set(parts(new))
        assert not lost, f"{old.name} no longer has {lost}"
        pool.Add(old)
    return pool
