"""Private code that the other packages share: files, the command shell, processes, frames and the secure channel."""
