"""Communication with slack gets the lowest level until the slack is used up (paper section 4.2)."""

from __future__ import annotations

__all__ = ["slackened"]


def slackened(level: int, started: float, slack: float, now: float) -> int:
    """Returns the level of a flow whose communication began at `started` and can wait `slack` seconds.

    The level is 0 inside that window, and the controller's `level` afterwards. The agent decides this locally.
    """
    return 0 if started <= now < started + slack else level
