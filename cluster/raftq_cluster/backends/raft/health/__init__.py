"""Watch the disks, the members and the elections, and report their state to peers and operators."""
