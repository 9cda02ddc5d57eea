"""The demos that need a virtual cluster. The Makefile runs them."""
