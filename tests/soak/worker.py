"""The module that ``raftq work`` loads."""

import os

from tests.chaos.raftqd import end_with_parent, report_objects
from tests.soak.application import Shop

end_with_parent()
report_objects()
app = Shop(os.environ["SOAK_APP"]).app
