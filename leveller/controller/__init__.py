"""The controller, which runs once per cluster and assigns every flow its level."""
