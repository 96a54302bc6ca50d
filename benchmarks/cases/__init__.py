"""The benchmarks that `python -m benchmarks NAME` runs. Each is the module NAME in one of these folders."""
