"""What clients and nodes use of their operating system: clock, resolver, time zones, command line and stderr."""
