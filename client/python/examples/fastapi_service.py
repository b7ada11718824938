"""FastAPI: run with `uvicorn fastapi_service:app`. Set RAFTLOCK_ENDPOINTS to your servers."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import raftlock
from fastapi import FastAPI, HTTPException, Request


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with raftlock.AsyncClient() as app.state.locks:
        yield


app = FastAPI(lifespan=lifespan)


@app.post("/documents/{document}/save")
async def save(document: int, request: Request) -> dict[str, int]:
    locks: raftlock.AsyncClient = request.app.state.locks
    try:
        async with locks.lock(f"document:{document}", wait=5) as guard:
            return {"token": guard.token}  # save the document here, and have your database check the fencing token
    except raftlock.NotAcquired as busy:
        raise HTTPException(409, str(busy)) from busy
    except (raftlock.Unavailable, raftlock.LockLost) as error:  # after LockLost, the document may have been saved
        raise HTTPException(503, str(error)) from error
