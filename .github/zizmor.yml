rules:
  unpinned-uses:
    config:
      # The workflow has no secrets and a read-only token, so these may follow their release tags.
      # Any other action needs a commit hash.
      policies:
        actions/checkout: ref-pin
        actions/setup-python: ref-pin
        astral-sh/setup-uv: ref-pin
        mamba-org/setup-micromamba: ref-pin
