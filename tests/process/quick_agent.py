"""The agent with a shorter election timeout: `python -m process.quick_agent SECONDS ARGUMENTS...`.

Most of a test's time would otherwise go into waiting for the first election. Agents that ranks start keep the default,
unless THESEUS_AGENT names this module. QUICK_AGENT_ENTRIES sets the length at which the journal is compacted.
"""

import os
import sys
from unittest.mock import patch

from theseus_py.agent.__main__ import main
from theseus_py.agent.raft import replica

if __name__ == "__main__":  # the agent's worker processes import this module too
    seconds = float(sys.argv[1])
    entries = int(os.environ.get("QUICK_AGENT_ENTRIES", replica._MOST_ENTRIES))
    with patch.multiple(replica, _MOST_ENTRIES=entries, _SHORTEST_TIMEOUT=seconds, _LONGEST_TIMEOUT=2 * seconds):
        sys.exit(main(sys.argv[2:]))
