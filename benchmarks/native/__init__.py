"""The C and C++ parts of benchmarks, and the code that compiles them."""
