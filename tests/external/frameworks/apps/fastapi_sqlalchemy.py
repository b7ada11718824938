"""Adds orders to the FastAPI example, with one SQLAlchemy session per task. A job writes, and its request commits."""

import asyncio

import raftlock
from async_jobs import Method, run_job
from fastapi_service import app
from sqlalchemy import AsyncAdaptedQueuePool, text
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine

engine = create_async_engine("sqlite+aiosqlite:///shop.db", pool_size=2, max_overflow=0)
session = async_scoped_session(async_sessionmaker(engine), scopefunc=asyncio.current_task)


@app.post("/orders/{order}/{method}")
async def place_order(order: int, method: Method) -> dict[str, int]:
    async def insert(guard: raftlock.AsyncGuard) -> None:
        await session.execute(text("INSERT INTO orders VALUES (:order)"), {"order": order})

    try:
        await session.execute(text("CREATE TABLE IF NOT EXISTS orders (id INTEGER)"))
        await run_job(app.state.locks, method, f"order:{order}", insert)
        await session.commit()
        orders = await session.scalar(text("SELECT count(*) FROM orders"))
    finally:
        await session.remove()

    assert isinstance(engine.pool, AsyncAdaptedQueuePool)
    return {"orders": orders, "connections_in_use": engine.pool.checkedout()}
