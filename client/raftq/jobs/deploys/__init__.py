"""What a deploy stores in the cluster: the records, schedules, limits and subscriptions that code declares."""
