"""Private code that the packages share. It lives here because flowsim is the only package below all four commands."""
