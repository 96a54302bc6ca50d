"""The headings of the runbooks whose drills are in this folder."""

HALTING, UNSAFE = "A command halts members", "unsafe_state"
EDITED_HALT, EARLIER = "Undo an edited command", "Return to the earlier version"
CLASS_HEADINGS = HALTING, UNSAFE, EDITED_HALT, EARLIER

UPGRADE_HEADING = "failed_upgrade"

WARNING_HEADINGS = EDITED, DIFFERING = "edited_class", "classes_differ"
