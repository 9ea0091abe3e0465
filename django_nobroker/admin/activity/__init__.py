"""What people did in the admin: `journal` records it, and `action_log` shows it."""
