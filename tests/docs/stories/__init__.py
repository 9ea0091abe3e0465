"""Bad days of the recipes. `bad_day` runs each module inside its recipe's project."""
