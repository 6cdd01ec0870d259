"""Kills or stalls the web worker at the step of its local commit that a request names."""

import os
import signal
import sys
import threading
import time
from itertools import count
from typing import Any

# The call and the return of each of these functions are the steps.
FUNCTIONS = ("Execution._request_grant", "checkout.<locals>.store", "Execution._report")

current = threading.local()


def middleware(get_response: Any) -> Any:
    def respond(request: Any) -> Any:
        steps, fault = count(), request.GET.get("fault")
        current.timeout = float(request.GET.get("timeout", 30))

        def trace(frame: Any, event: str, argument: Any) -> Any:
            if frame.f_code.co_qualname not in FUNCTIONS:
                return None
            if event in ("call", "return") and next(steps) == int(request.GET["step"]):
                if fault == "kill":
                    os.kill(os.getpid(), signal.SIGKILL)
                # The fault is a stall. This project runs without the package `tests`.
                time.sleep(2 * current.timeout)  # noqa: TID251
            return trace

        sys.settrace(trace if fault else None)
        return get_response(request)

    return respond
