"""Exports and imports resources as JSON Lines, to move data between clusters and releases, or out of Copycat."""

from copycat.portable.exporting import Export, export_state
from copycat.portable.importing import Import, Importable, import_state

__all__ = ["Export", "Import", "Importable", "export_state", "import_state"]
