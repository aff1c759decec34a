"""The deterministic state machine: records, commands, and the function that applies them.

Nothing here uses a clock, randomness, configuration, files or the network, so replicas with the
same log reach the same state. Start with model/, command/ and machine.py. rules/ defines what
commands do, store/ keeps records and indexes, and fastpath/ applies common cases in bulk.
"""
