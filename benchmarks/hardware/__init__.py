"""`make hardware`: what gpu_check adds to `theseus check --thorough`, and how it gets onto a machine with a GPU."""
