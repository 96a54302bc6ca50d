"""Stores the objects of users' state machines so that they come back exactly as they were.

The ordinary encoding of values relies on the reader's annotation, and converts or validates what it reads. A restored
state must not be converted, because the member would then differ from members that never restarted. The exact encoding
writes the ordinary form wherever the annotation alone determines the object, and adds a tag everywhere else.

`shapes` interprets annotations, and `objects` takes records apart and builds them. `writer` and `reader` implement the
format, and `comparable` is the form that state checks hash. Other packages use only `codec`.

Source: protocol §7.4.
"""
