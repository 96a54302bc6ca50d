"""The parts of a server's messages by which a client tells why a write was refused.

These refusals share one code, so the texts are part of the protocol. Released clients search for them, and released
servers send them: never change them.
"""

from typing import Final

QUOTA_TEXT: Final = ": quota of "
"""It follows the user or path, and precedes the limit and its unit, such as "10,000 bytes"."""
MEMORY_TEXT: Final = "(memory_limit)"
