"""NVRTC's PTX on emulated GPUs: `compiler` stands in for the emulator's g++, and goes by way of `translate`."""
