"""The check of a whole cluster, which `theseus check` runs under a launcher.

    steps       the order of the steps, which inventory, nic_steps, gpu_steps and job_steps have
    control     how the launched processes start parts together and share the outcomes
    probes/     the parts that need no GPU; those for GPUs are in theseus_py.check.gpu
    judges/     turn measurements into findings; pure
    rounds      which hosts measure each other; pure
    result      what the JSON file holds; advice and assumptions fill it, and page shows it

The launched processes only supervise. Each has all outcomes, so all plan the same next step without a leader.
"""
