"""The cost of agreement, schedule selection and schedule swaps."""
