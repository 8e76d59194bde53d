"""Move the large values of long-lived tasks to disk, and bring them back for those who read them."""
