"""The Unix socket between the agent and the ranks and commands of its host."""
