"""The host's agent: replicates the job log with the agents of the other hosts and serves it to the local ranks.

There is one agent process per job and host. Other programs talk to it through `theseus_py.agent.client`; the rest of
this package runs inside the agent:

    ipc/       the Unix socket that ranks and commands connect to
    peers/     authenticated TCP connections to the other agents; plan transfers and NIC probes over them
    raft/      the job log: validation, Raft (by pysyncobj), the journal
    hardware/  reads and judges the NICs and GPUs of this host
    evidence   collects what `theseus diagnose` judges
    agent      runs these on one event loop
    monitors/  watch the job and publish schedules, such as those that avoid a slow NIC

A rank's collectives never wait for the agent.
"""
