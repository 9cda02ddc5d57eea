"""Speed, start-up time and memory of the library, against other libraries where possible."""
