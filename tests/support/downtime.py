"""Lets tests with real directories have a long stop without waiting for it."""

from msgspec.structs import replace

from copycat.io.storage.storage import Storage


def pretend_downtime(directory, seconds):
    """Make the clock reading of a closed directory `seconds` older."""
    storage = Storage(str(directory))
    storage.lock()
    try:
        store = storage.open_metadata()
        metadata = store.load()
        reading, ms = metadata.clock, round(seconds * 1000)
        older = replace(reading, boot_ms=reading.boot_ms - ms, wall_ms=reading.wall_ms - ms)
        store.save(replace(metadata, clock=older))
    finally:
        storage.close()
