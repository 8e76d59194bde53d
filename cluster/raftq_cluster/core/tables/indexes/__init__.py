"""Find tasks by something other than their id."""
