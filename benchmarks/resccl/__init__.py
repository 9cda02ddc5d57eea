"""ResCCL's compile time and the gain from its scheduling."""
