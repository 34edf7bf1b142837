"""Benchmarks. Run them with `python3 tools/dev.py bench`; see docs/performance.md."""
