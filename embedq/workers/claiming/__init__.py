"""How a pool claims, prefetches and collects messages."""
