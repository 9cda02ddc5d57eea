"""Measures whether the network between two hosts honours the levels."""
