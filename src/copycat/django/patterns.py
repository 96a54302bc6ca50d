"""Redis-style glob patterns for `Cache.keys` and `Cache.delete_pattern`."""

import re

from copycat.plugins import key_text, original_key, stored_key, stored_prefix


class RedisKeyPattern:
    """A glob pattern with `*`, `?` and `[a-c]`, in which a backslash escapes the next character.

    Attributes:
        prefix: A common prefix of all stored keys that match.
    """

    def __init__(self, pattern: str) -> None:
        self._regex_fragments: list[str] = []  # one for each character or wildcard
        literal = ""
        is_literal = True
        for token in re.findall(r"\\.|\[(?:\\.|[^]])*]?|.", key_text(pattern), re.DOTALL):
            if token[0] in "*?[":
                self._regex_fragments.append(
                    ".*" if token == "*" else "." if token == "?" else _character_class_to_regex(token)
                )
                is_literal = False
            else:
                self._regex_fragments.append(re.escape(token[-1]))
                literal += token[-1] * is_literal
        self.prefix = stored_prefix(literal)
        self._literal_key = stored_key(literal) if is_literal else None
        self._regex = re.compile("".join(self._regex_fragments), re.DOTALL)

    def matches(self, stored: str) -> bool:
        """Whether a stored key certainly matches. If a long key was shortened for storage, only its prefix is known."""
        if self._literal_key is not None:
            return stored == self._literal_key
        original = original_key(stored)
        is_decidable = original.is_complete or self._regex_fragments[-1] == ".*"
        return is_decidable and self._regex.fullmatch(original.text) is not None

    def may_match(self, stored: str) -> bool:
        """Whether a stored key matches, or was shortened for storage and might match.

        Deletion uses this test, because a cache may safely delete too much, but not too little.
        """
        original = original_key(stored)
        if original.is_complete or self._literal_key is not None:
            return self.matches(stored)
        beginning = self._regex_fragments[: len(original.text)]
        if ".*" in beginning:
            beginning = beginning[: beginning.index(".*")]
        elif len(beginning) == len(self._regex_fragments):
            return False  # the pattern is shorter than the key
        return re.match("".join(beginning), original.text, re.DOTALL) is not None


def _character_class_to_regex(token: str) -> str:
    """Translate `[a-c]` or `[^ab]` to a regular expression. As in Redis, the closing bracket may be missing."""
    is_negated = token.startswith("[^")
    ranges = re.findall(r"\\(.)|([^]])(?:-([^]]))?", token[1 + is_negated :], re.DOTALL)
    members = "".join("-".join(map(re.escape, sorted(escaped + low + high))) for escaped, low, high in ranges)
    if not members:
        return "." if is_negated else "(?!)"
    return f"[{'^' * is_negated}{members}]"
