"""Written sequences, for what random ones rarely reach: the exceptions to immutability, and fields that depend on the status."""

from . import metadata, others, pods, storage, workloads

STORIES = metadata.STORIES | others.STORIES | pods.STORIES | storage.STORIES | workloads.STORIES
