"""Sends the same sequences of writes to Caravel and to kube-apiserver, and compares each result. See docs/project/testing.md."""
