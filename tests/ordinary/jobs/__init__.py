"""Ordinary jobs. Each takes a `Run`, is slow until that is released, and returns an answer.

Each library has its own module, so that a worker imports only what it needs.
"""
