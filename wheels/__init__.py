"""The scripts of `make wheel` and `make test-wheel`. They are no part of the wheels."""
