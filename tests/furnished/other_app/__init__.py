"""An app whose tasks the site's workers don't serve."""
