"""Handlers that print secrets through real libraries. An attempt's process can import them."""

import logging
import os
import reprlib
import sys

import click
import structlog
from rich.console import Console
from rich.panel import Panel


def traceback_with_variables(ctx):
    password, key = os.environ["SHOP_DB_PASSWORD"], ctx.secret("key")
    try:
        raise ConnectionError(len(password + key))
    except ConnectionError:
        structlog.wrap_logger(structlog.PrintLogger(sys.stdout)).exception("visible")


def wrapped(ctx):
    for value in (ctx.secret("key"), os.environ["SHOP_DB_PASSWORD"]):
        for colours in (False, True):
            console = Console(width=80, force_terminal=colours)
            for padding in range(20, 60, 3):
                url = f"https://example.com/{'-' * padding}{value}"
                console.print(url)
                console.print(Panel(url, title="visible"))


def shortened(ctx):
    key = ctx.secret("key")
    print("visible", reprlib.repr(key), key[:12], key[-12:])


def as_bytes(ctx):
    structlog.BytesLogger(sys.stdout.buffer).info(b"visible " + ctx.secret("key").encode())
    click.echo(os.environ["SHOP_DB_PASSWORD"].encode(), err=True)


def logged(ctx):
    logging.getLogger("shop").warning("visible %s", os.environ["SHOP_DB_PASSWORD"])


def prints_and_logs(ctx):
    print("printed")
    click.echo(b"echoed")
    logging.getLogger("shop").warning("logged")
