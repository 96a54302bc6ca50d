"""The programs that benchmarks start to generate load."""
