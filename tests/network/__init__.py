"""Tests of clients on slow or unreliable links, in real time. `benchmarks.slow_links` measures the same cases."""
