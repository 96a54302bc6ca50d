"""The shop of the benchmark `machines`, written once for each system.

Each `on_SYSTEM` module is a program that takes a `workload.Job` as JSON, and prints its results as one line of JSON.
The phase "fill" stores the orders and takes a snapshot. The phase "use" starts from that snapshot in a new process.

Each program imports only its own system, because its peak memory is a result.
"""
