"""A FastAPI application as it is written for SQLite: keys that the database assigns, default pools, and no retries.

Only DATABASE_URL tells it about Octopii. `blocking` and `asynchronous` have the same routes.
"""

import os
from collections.abc import AsyncIterator, Iterator
from datetime import datetime
from typing import Annotated

from fastapi import Depends, FastAPI
from sqlalchemy import ForeignKey, create_engine, func, select
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column


class Base(DeclarativeBase):
    """The tables."""


class Author(Base):
    """Counts its posts, so that each request writes two rows."""

    __tablename__ = "author"
    id: Mapped[int] = mapped_column(primary_key=True)
    posts: Mapped[int] = mapped_column(default=0)


class Post(Base):
    """A post of an author."""

    __tablename__ = "post"
    id: Mapped[int] = mapped_column(primary_key=True)
    author_id: Mapped[int] = mapped_column(ForeignKey("author.id"))
    title: Mapped[str]
    created: Mapped[datetime] = mapped_column(server_default=func.now())


engine = create_engine(os.environ["DATABASE_URL"], connect_args={"check_same_thread": False})
async_engine = create_async_engine(os.environ["DATABASE_URL"])

Base.metadata.create_all(engine)
with Session(engine) as setup, setup.begin():
    setup.merge(Author(id=1))


def open_session() -> Iterator[Session]:
    with Session(engine) as session:
        yield session


async def open_async_session() -> AsyncIterator[AsyncSession]:
    async with AsyncSession(async_engine) as session:
        yield session


blocking, asynchronous = FastAPI(), FastAPI()
NEWEST = select(Post.title).order_by(Post.id.desc()).limit(10)


@blocking.post("/posts")
def create(title: str, session: Annotated[Session, Depends(open_session)]) -> int:
    session.get_one(Author, 1).posts = Author.posts + 1
    session.add(post := Post(author_id=1, title=title))
    session.commit()
    session.refresh(post)
    return post.id


@blocking.get("/posts")
def newest(session: Annotated[Session, Depends(open_session)]) -> tuple[int, list[str]]:
    return session.get_one(Author, 1).posts, list(session.scalars(NEWEST))


@asynchronous.post("/posts")
async def create_async(title: str, session: Annotated[AsyncSession, Depends(open_async_session)]) -> int:
    (await session.get_one(Author, 1)).posts = Author.posts + 1
    session.add(post := Post(author_id=1, title=title))
    await session.commit()
    await session.refresh(post)
    return post.id


@asynchronous.get("/posts")
async def newest_async(session: Annotated[AsyncSession, Depends(open_async_session)]) -> tuple[int, list[str]]:
    return (await session.get_one(Author, 1)).posts, list(await session.scalars(NEWEST))
