"""What clients and nodes use of their operating system: its clock, resolver, time zones and standard error."""
