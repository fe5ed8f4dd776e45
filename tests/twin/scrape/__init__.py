"""Serves the same pages and monitors to Prometheus and to Caravel, and compares the series."""
