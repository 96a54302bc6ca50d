"""Names that stored data contains, so that no release may change them."""

PICKLE_LOADERS = ("_load_named", "_load_lock", "_load_defaultdict", "_load_named_tuple", "_load_record", "_load_fields")
"""The functions of `copycat.io.exact.pickles` that stored pickles call."""

MACHINES = {
    "copycat.cache": "_expire _review_history",
    "copycat.catalog": "",
    "copycat.counter": "_expire",
    "copycat.election": "_time_out",
    "copycat.etcd": "_end_lease",
    "copycat.lock": "_time_out",
    "copycat.locks": "_time_out",
    "copycat.map": "_expire _forget _remove_some _review_history",
    "copycat.queue": "_time_out _ripen _end_lease _expire _forget_id",
    "copycat.read_write_lock": "_time_out",
    "copycat.semaphore": "_time_out",
    "copycat.set": "_expire _forget _remove_some _review_history",
    "copycat.topic": "",
    "copycat.value": "_expire _forget",
}
"""The type names of the shipped state machines, and the methods that their timers call: both are in snapshots."""
