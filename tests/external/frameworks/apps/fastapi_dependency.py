"""A FastAPI dependency that admits one request at a time, written as for a `threading.Lock`."""

from collections.abc import Iterator

import raftlock
import steps
from fastapi import Depends, FastAPI, HTTPException

app = FastAPI()
lock = raftlock.Client().lock("rebuild")


def only_one() -> Iterator[None]:
    if not lock.acquire(blocking=False):
        raise HTTPException(409)
    try:
        yield
    finally:
        try:
            lock.release()
        finally:
            steps.record("has torn down")


@app.post("/rebuild", dependencies=[Depends(only_one)])
async def rebuild() -> None:
    await steps.run_async("rebuild")


@app.post("/export")
def export() -> None:
    steps.run("export")
