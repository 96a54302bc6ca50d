"""Client workloads for fault-injection tests. Each module has a workload and the checker of its history."""
