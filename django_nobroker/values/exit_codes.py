"""The exit codes that the commands share with the supervisor."""

BAD_USAGE = 2
NO_DATABASE = 3
NOT_MIGRATED = 4
UNKNOWN_FORMAT = 5
