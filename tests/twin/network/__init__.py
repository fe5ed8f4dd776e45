"""Compares cluster DNS with CoreDNS, and the rules for Services with kube-proxy's, under one Caravel server."""
