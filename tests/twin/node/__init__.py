"""Compares Caravel's node with a kubelet. Both belong to one Caravel server, and run the same pods from the same images."""
