"""Hooks for optional third-party packages. Nothing here requires them to be installed."""
