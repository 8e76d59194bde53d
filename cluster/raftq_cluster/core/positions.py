"""Constants for the positions of fields in operations, which are plain tuples after decoding.

For example, ``INSERT_QUEUE`` is the position of ``Insert.queue``. The positions are written as literals, so that mypy
knows the type of each field. A test checks them against the operations' classes.
"""

from typing import Final

KIND: Final = 0  # the position of the kind in every operation
HEADER: Final = 1  # the position of the request header in every client operation

APPEND_ID: Final = 0

CHANGE_ID: Final = 0
CHANGE_VERSION: Final = 1
CHANGE_QUEUE: Final = 2
CHANGE_VALUE: Final = 5
CHANGE_ERR: Final = 9
CHANGE_REASON_CODE: Final = 11
CHANGE_OPTIONS: Final = 12

CHANGE_SETTINGS_FIELDS: Final = 2
CHANGE_SETTINGS_SETTINGS: Final = 3

CLAIM_QUEUES: Final = 3
CLAIM_LIMIT: Final = 5
CLAIM_BATCH_QUEUES: Final = 8

CLAIM_DOCS_SETS: Final = 3

CONFIGURE_CLAIMANT: Final = 2

DELETE_ID: Final = 0
DELETE_OPTIONS: Final = 2

EMIT_ID: Final = 0

FORGET_KEYS: Final = 2

REQUEST_HEADER_KEY: Final = 0

IMPORT_RECORDS: Final = 4

INSERT_QUEUE: Final = 0
INSERT_ID: Final = 1
INSERT_ARRIVAL: Final = 2
INSERT_MS: Final = 3
INSERT_OPTIONAL: Final = 12
INSERT_OPTIONS: Final = 15

INSERT_COMMITTED_INSERTS: Final = 1

MODIFY_INSERTS: Final = 3
MODIFY_CHANGES: Final = 4
MODIFY_DEPENDS: Final = 6
MODIFY_MORE: Final = 7

POST_ID: Final = 0

SKIP_SERIALS_SKIPPED: Final = 1

TASK_ROW_VERSION: Final = 1
TASK_ROW_AT: Final = 3
TASK_ROW_VALUE: Final = 4
TASK_ROW_SERIAL: Final = 13

TRIM_ID: Final = 0
