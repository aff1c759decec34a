"""Runs the processes of shell jobs, notification commands and process handlers.

    worker (`run`) ── socket ── monitor process (`monitor`) ── command ── descendants
          ▲──────────────────── output pipes ─────────────────────┘

A monitor serves one attempt at a time and adopts its orphans, so the attempt's processes are
exactly the monitor's descendants. Being a separate process, it enforces the lease even when the
worker is frozen or dead. Monitors are reused, because starting Python costs more than a short run.

Monitors import this package without site-packages, so this file imports nothing.
"""
