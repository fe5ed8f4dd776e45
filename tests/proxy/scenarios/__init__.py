"""The scenarios, by subject. Importing a module registers them."""

from . import bodies, connections, failures, headers, malformed, paths, streams, upgrades, uploads

__all__ = ["bodies", "connections", "failures", "headers", "malformed", "paths", "streams", "upgrades", "uploads"]
