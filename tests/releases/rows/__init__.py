"""Programs that earlier releases run to write rows. Each uses only what its release has."""
