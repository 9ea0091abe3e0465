"""A project with popular packages that hook models or connections. Run `tox -e packages`."""
