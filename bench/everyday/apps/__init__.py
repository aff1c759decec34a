"""One application, written for each system. Its functions only record that they have started.

A peer runs in an environment without Tocsin, and importing an application is itself measured.
These modules therefore import only their own system and `starts`. Each has these functions:

    connect()           prepares a process to send
    send(number)        triggers one run
    ask()               triggers one run, and returns its result: the time at which it started
    send_later()        triggers a run that is not due for long, and returns what waits for it
    send_many(count)    triggers so many runs, in the system's fastest way
    send_chain()        triggers `CHAIN_LENGTH` runs, of which each starts the next
    send_in_order()     triggers as many runs of one key, which must run one at a time

The floor has only the first two.
"""

SLOTS = 8
CHAIN_LENGTH = 10
LATER_S = 3_000
PATIENCE_S = 100
