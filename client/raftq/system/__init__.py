"""What clients and nodes use of the system: clock, resolver, time zones, files, command line and stderr."""
