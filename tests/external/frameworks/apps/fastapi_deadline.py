"""Adds a job with an anyio deadline to the FastAPI example. The job blocks in a thread, and has a shielded cleanup."""

import anyio
import raftlock
import steps
from async_jobs import Method, run_job
from fastapi import HTTPException
from fastapi.concurrency import run_in_threadpool
from fastapi_service import app


async def work(guard: raftlock.AsyncGuard) -> None:
    try:
        await run_in_threadpool(steps.run, "thread")
        await anyio.sleep_forever()
    finally:
        with anyio.CancelScope(shield=True):
            await steps.run_async("cleanup")


@app.post("/jobs/{method}")
async def job(method: Method) -> None:
    try:
        with anyio.fail_after(3600) as app.state.timeout:
            await run_job(app.state.locks, method, "job", work)
    except TimeoutError as error:
        raise HTTPException(504) from error


@app.post("/expire-deadline")
async def expire_deadline() -> None:
    app.state.timeout.deadline = anyio.current_time()

    # If the cancellation wrongly releases the job's lock, that release commits before these round trips end.
    for _ in range(3):
        async with app.state.locks.lock("round-trip"):
            pass
