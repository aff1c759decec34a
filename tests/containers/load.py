"""Triggers runs until the file `stop` exists, and prints the name of each that was accepted."""

import time
from pathlib import Path

import tocsin

with tocsin.Client() as client:
    while not Path("stop").exists():
        print(client.trigger("triggered").name, flush=True)
        time.sleep(0.5)
