"""LEVELLER's fairness and overhead, simulated and on a virtual cluster."""
