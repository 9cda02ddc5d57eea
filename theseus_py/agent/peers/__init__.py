"""Connections to the agents of the other hosts, and the services that run over them."""
