"""Speed and accuracy of flowsim."""
