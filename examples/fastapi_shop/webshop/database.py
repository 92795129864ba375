import os

from sqlalchemy import make_url
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker
from sqlmodel import Session, create_engine
from sqlmodel.ext.asyncio.session import AsyncSession

ASYNC_DRIVERS = {"sqlite": "aiosqlite", "postgresql": "asyncpg", "mysql": "asyncmy", "mariadb": "asyncmy"}
URL = make_url(os.environ.get("DATABASE_URL", "sqlite:///shop.db"))


def async_url(url):
    backend = url.get_backend_name()
    return url.set(drivername=f"{backend}+{ASYNC_DRIVERS[backend]}")


# Your application probably has only one of the two.
sessions = sessionmaker(create_engine(URL), class_=Session)
async_sessions = async_sessionmaker(create_async_engine(async_url(URL)), class_=AsyncSession)
