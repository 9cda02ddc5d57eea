"""The policies that LEVELLER is compared with, behind the same interface."""
