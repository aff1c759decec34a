"""Bills each of the day's customers, and then prints a report.

    cd examples
    tocsin dev nightly_billing:worker
    tocsin job trigger bill --wait

The first run creates `shop.db` with three customers. One has an expired card, so that part fails.
docs/guide/parts.md shows how to finish the run.
"""

import sqlite3
from contextlib import closing
from datetime import date
from typing import Any

from tocsin import Context, Permanent, Worker

TABLES = """
CREATE TABLE IF NOT EXISTS customer AS
    SELECT 'acme' AS id, '2020-01-01' AS since, 1200 AS cents, 'valid' AS card
    UNION ALL VALUES ('globex', '2020-01-01', 800, 'expired')
    UNION ALL VALUES ('initech', '2020-01-01', 500, 'valid');
CREATE TABLE IF NOT EXISTS ledger (day, customer, cents, PRIMARY KEY (day, customer));
"""

worker = Worker(app="shop")


def sql(statement: str, *values: object) -> list[Any]:
    """Runs one statement in its own transaction, and returns its rows."""
    with closing(sqlite3.connect("shop.db", timeout=60, isolation_level=None)) as db:
        db.executescript(TABLES)
        return db.execute(statement, values).fetchall()


def customers(day: date) -> list[str]:
    return [row[0] for row in sql("SELECT id FROM customer WHERE since <= ?", str(day))]


@worker.job(cron="0 1 * * *", parts=customers, params={"day": "today"})
def bill(ctx: Context, day: date) -> None:
    found = sql("SELECT cents, card FROM customer WHERE id = ?", ctx.part)
    if not found:
        return  # The customer has left since the listing.
    cents, card = found[0]
    if card != "valid":
        raise Permanent(f"the card is {card}")
    # An attempt can be repeated. The ledger's key allows one charge per day and customer.
    sql("INSERT OR IGNORE INTO ledger VALUES (?, ?, ?)", str(day), ctx.part, cents)


@worker.job(after=[bill], params={"day": "today"})
def report(day: date) -> None:
    [(count, cents)] = sql("SELECT count(*), total(cents) FROM ledger WHERE day = ?", str(day))
    print(f"{day}: billed {count} customers, ${cents / 100:,.2f}")


if __name__ == "__main__":
    worker.sync()
    worker.run()
