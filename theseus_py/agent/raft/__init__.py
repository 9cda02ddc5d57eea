"""The job log: records are validated, replicated by Raft, and written where the ranks read them."""
