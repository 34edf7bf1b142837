"""The shop's own database."""

import os
from pathlib import Path

from sqlalchemy import Connection, ForeignKey, create_engine, event
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship, sessionmaker

DATA = Path(os.environ.get("SHOP_DATA", "var")).absolute()

#: To run on several machines, set this to a PostgreSQL database.
URL = os.environ.get("SHOP_DATABASE_URL", f"sqlite:///{DATA / 'shop.db'}")
IS_SQLITE = URL.startswith("sqlite")

engine = create_engine(
    URL,
    connect_args={"timeout": 20} if IS_SQLITE else {},  # seconds to wait for the write lock
    pool_pre_ping=True,
)
Session = sessionmaker(engine, expire_on_commit=False)


@event.listens_for(engine, "begin")
def begin(connection: Connection) -> None:
    """Take SQLite's write lock at the start, so that a transaction can read and then write."""
    if IS_SQLITE:
        connection.exec_driver_sql("BEGIN IMMEDIATE")


class Base(DeclarativeBase):
    """The base class of the models."""


class Product(Base):
    """An article for sale."""

    __tablename__ = "products"

    name: Mapped[str] = mapped_column(primary_key=True)
    price: Mapped[int]  # in euros
    stock: Mapped[int]


class Order(Base):
    """A purchase of one product."""

    __tablename__ = "orders"

    number: Mapped[int] = mapped_column(primary_key=True)
    email: Mapped[str]
    product_name: Mapped[str] = mapped_column(ForeignKey("products.name"))
    product: Mapped[Product] = relationship()
    quantity: Mapped[int]
    total: Mapped[int]  # in euros
    status: Mapped[str] = mapped_column(default="placed")  # then shipped or declined
    job_id: Mapped[str | None]  # the id of its `fulfil` job


def create_database() -> None:
    """Create the tables and the products, unless they exist."""
    DATA.mkdir(parents=True, exist_ok=True)
    if IS_SQLITE:
        connection = engine.raw_connection()  # the journal mode cannot change in a transaction
        connection.execute("PRAGMA journal_mode = WAL")
        connection.close()
    Base.metadata.create_all(engine)
    with Session.begin() as session:
        for name, price, stock in [("Mug", 12, 1000), ("Kettle", 45, 200), ("Grinder", 650, 5)]:
            if session.get(Product, name) is None:
                session.add(Product(name=name, price=price, stock=stock))
