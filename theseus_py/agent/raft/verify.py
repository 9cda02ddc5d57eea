"""Verifies plans in a worker process, so that a large plan does not block the agent."""

from __future__ import annotations

import asyncio

from theseus_py.agent.worker import Worker, WorkerDied
from theseus_py.errors import Timeout

__all__ = ["Verifier", "fault_of"]

_VERIFY_SECONDS = 120.0  # large plans take seconds, but the worker yields its core to the ranks


def fault_of(body: bytes, collective: str, root: int) -> str | None:
    """Returns why a plan file must not run for a collective; None if it is correct.

    Ranks do not know whether their peers call in place, so a published plan must be correct in and out of place.
    """
    from resccl import Plan
    from resccl.errors import LimitError, VerificationError

    try:
        plan = Plan.from_bytes(body)
        if plan.collective != collective:
            return f"the plan is for {plan.collective}, not for {collective}"
        if collective in ("Broadcast", "Reduce", "Gather", "Scatter") and plan.root != root:
            return f"the plan is for root {plan.root}, not for root {root}"
        plan.verify(in_place=collective != "AllToAll", out_of_place=True, scaled_input=False)
        return None
    except VerificationError as error:
        form = "in place" if error.in_place else "out of place"
        return f"the plan does not verify {form}, and a published one must be right in both forms: {error}"
    except LimitError as error:
        return f"the plan is too large to verify: {error}"
    except ValueError as error:
        return f"the file is not a plan: {error}"


def _verify(request: tuple[bytes, str, int]) -> str | None:
    return fault_of(*request)


class Verifier:
    """One worker process, started when it is first needed."""

    def __init__(self) -> None:
        self._worker = Worker(_verify, niceness=10)

    async def fault_of(self, body: bytes, collective: str, root: int) -> str | None:
        """Runs `fault_of` in the worker. A plan that crashes the worker is rejected, and the worker is restarted.

        Raises Timeout if the worker is late, which is no fault of the plan.
        """
        try:
            return await asyncio.wait_for(self._worker.call((body, collective, root)), _VERIFY_SECONDS)
        except TimeoutError:
            raise Timeout(
                f"the plan was not verified within {_VERIFY_SECONDS:g} s; publish it again when this host is less busy"
            ) from None
        except WorkerDied:
            return "the verifier crashed on this plan"

    def close(self) -> None:
        self._worker.close()
