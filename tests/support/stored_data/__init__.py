"""Files that each release has written, the program that records them, and the checks that today's code reads them."""

import pytest

pytest.register_assert_rewrite(f"{__name__}.checks")
