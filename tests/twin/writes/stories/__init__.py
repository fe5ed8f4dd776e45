"""Written sequences, for what random ones rarely reach: the exceptions to immutability, and fields that depend on the status."""

from . import metadata, others, patches, pods, relaxed, server_side, storage, workloads

STORIES = metadata.STORIES | others.STORIES | patches.STORIES | pods.STORIES | relaxed.STORIES | server_side.STORIES | storage.STORIES | workloads.STORIES
