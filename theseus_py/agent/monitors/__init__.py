"""Monitors watch the job and publish schedules to its log. `agent.Monitor` is their interface."""
