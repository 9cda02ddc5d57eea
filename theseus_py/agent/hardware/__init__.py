"""What a host knows about the NICs and GPUs of its job, as findings (docs/guides/hardware.md)."""
