"""The module that ``raftq work`` loads."""

import os

from tests.chaos.raftqd import exit_with_parent, report_objects
from tests.soak.application import Shop

exit_with_parent()
report_objects()
app = Shop(os.environ["SOAK_APP"]).app
