"""The shop as tables of SQLite, which flushes each transaction. An order is stored as JSON."""

import sqlite3
import time

import msgspec

from benchmarks.workers.shops.workload import (
    DAY_MS,
    RECEIPTS_KEPT,
    Job,
    Order,
    Receipt,
    Results,
    check_restored,
    cpu_ms_since,
    make_order,
    make_receipt,
    mean_us,
    order_id,
    peak_mib,
    read_job,
    report_and_exit,
)

SCHEMA = """
    create table orders (id text primary key, body, due_ms);
    create index orders_by_due on orders (due_ms);
    create table receipts (number integer primary key, id, cents);
"""
STORE_ORDER = "replace into orders values (?, ?, ?)"


def connect(job: Job) -> sqlite3.Connection:
    database = sqlite3.connect(f"{job.directory}/shop.db")
    database.executescript("pragma journal_mode=wal; pragma synchronous=full;")
    return database


def order_row(order: Order, now_ms: int) -> tuple[str, bytes, int]:
    return order.id, msgspec.json.encode(order), now_ms + DAY_MS


def fill(job: Job) -> Results:
    """Fill the shop. SQLite has no snapshot to measure."""
    database = connect(job)
    database.executescript(SCHEMA)
    with database:
        database.executemany(STORE_ORDER, (order_row(make_order(each, job.size), each) for each in range(job.size)))
    database.close()
    return {}


def use(job: Job) -> Results:
    """Measure the start, a query and a command."""
    decoder = msgspec.json.Decoder(Order)
    began = time.process_time()
    database = connect(job)

    def find(number: int) -> Order:
        (body,) = database.execute("select body from orders where id = ?", (order_id(number, job.size),)).fetchone()
        return decoder.decode(body)

    def place(number: int) -> Receipt:
        order = make_order(number, job.size)
        receipt = make_receipt(order)
        with database:
            database.execute(STORE_ORDER, order_row(order, number))
            database.execute("insert into receipts values (?, ?, ?)", (number, receipt.id, receipt.cents))
            database.execute("delete from receipts where number <= ?", (number - RECEIPTS_KEPT,))
        return receipt

    check_restored(find(job.size - 1), job.size)
    results = {"start_ms": cpu_ms_since(began), "mib": peak_mib()}
    results["repeated_us"] = mean_us(lambda _: find(0), job.calls)
    return results | {"query_us": mean_us(find, job.calls), "command_us": mean_us(place, job.calls)}


if __name__ == "__main__":
    given = read_job()
    report_and_exit(fill(given) if given.phase == "fill" else use(given))
