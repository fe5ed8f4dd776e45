"""Plays the same scenarios on Caravel and on Kubernetes, and compares all objects. See docs/project/testing.md."""
