"""What `theseus demo` runs."""
