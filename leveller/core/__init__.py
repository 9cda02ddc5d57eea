"""LEVELLER's decisions: progress rates, levels and baselines. No I/O, clocks or threads."""
